//! Tests when a running member grants a store transfer, a new id or a promotion.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use etched_apply::error::Error;
use etched_settings::Gate::{AutoJoin, SelfRepair};
use serde_json::json;
use tokio::task::spawn_local;

use super::fake_peers::{history, removal, urls, view};
use super::running::{Running, SECRET, caller, sleep_ms, with_member};
use crate::lifecycle::Transition;
use crate::repair::help::serve::RepairResponse;
use crate::repair::help::{admit, promote};
use crate::repair::protocol::refusal::Refusal;
use crate::repair::protocol::ticket::{JoinSecret, Ticket};
use crate::repair::protocol::{
    self, Caller, ClusterView, JOIN, JoinRequest, Joined, PROMOTE, ROLLING_HASH, STATUS, STORE,
    STORE_HASH, Standby, Status, StatusRequest, StoreRequest,
};

/// The status of a damaged process that has sent this ticket to the member `helper`.
fn standby(ticket: Option<Ticket>, helper: u64) -> Standby {
    let digest = ticket.map(|ticket| ticket.digest(&urls(helper))).unwrap_or_default();
    Standby { damage: Some("damage".to_owned()), nonce: 5, digest, ..Standby::default() }
}

fn store_request(member: &Running, id: u64) -> StoreRequest {
    let ticket = Some(Ticket::random());
    member.others.wait(id, standby(ticket, 1));
    StoreRequest { caller: caller(id), ticket }
}

/// Builds the join request of a process without data that listens at the peer URL of member `id`.
fn join_request(member: &Running, id: u64) -> JoinRequest {
    JoinRequest {
        token: admit::token_hash(&member.state.config),
        name: format!("m{id}"),
        peer_urls: urls(id),
        nonce: 5,
        ticket: store_request(member, id).ticket,
        proof: JoinSecret::new(SECRET).prove(&urls(id)),
        ..JoinRequest::default()
    }
}

fn other_process(id: u64) -> Refusal {
    Refusal::OtherProcess(urls(id).concat())
}

#[test]
fn repair_paths_are_not_found_when_the_gate_is_disabled() {
    with_member(&[SelfRepair], async |member| {
        for path in [JOIN, PROMOTE, ROLLING_HASH, STORE_HASH, STORE] {
            assert_eq!(member.post(path, &()).await.err(), Some(Refusal::NoSuchPath), "{path}");
        }
    });
}

#[test]
fn requests_from_another_cluster_or_history_are_rejected() {
    with_member(&[AutoJoin], async |member| {
        let foreign_caller = Caller { cluster_id: 1, member_id: 2 };
        for path in [PROMOTE, STORE] {
            assert_eq!(member.post(path, &foreign_caller).await.err(), Some(Refusal::OtherCluster));
        }
        for (caller, origin, expected) in [
            (foreign_caller, 1, Some(Refusal::OtherCluster)),
            (caller(2), 7, Some(Refusal::OtherHistory)),
            (caller(2), 1, None),
        ] {
            let request = json!({ "caller": caller, "history": history(origin, 9), "from": 0, "to": 0, "revision": 0 });
            for path in [ROLLING_HASH, STORE_HASH] {
                assert_eq!(member.post(path, &request).await.err(), expected, "{path}");
            }
        }
    });
}

#[test]
fn store_is_sent_only_to_a_verified_damaged_peer() {
    with_member(&[], async |member| {
        for id in [1, 4] {
            assert_eq!(
                member.post(STORE, &store_request(member, id)).await.err(),
                Some(Refusal::NoMember(id))
            );
        }
        let request = store_request(member, 2);
        for status in [
            Status::Running(view(2)),
            Status::Standby(standby(None, 1)),
            Status::Standby(standby(Some(Ticket::random()), 1)),
            Status::Standby(standby(request.ticket, 3)),
            Status::Standby(Standby { damage: None, ..standby(request.ticket, 1) }),
        ] {
            member.others.set_response(2, STATUS, &status);
            assert_eq!(
                member.post(STORE, &request).await.err(),
                Some(other_process(2)),
                "{status:?}"
            );
        }
        let request = store_request(member, 2);
        for corrupt_id in [0, 1] {
            member.set_corrupt_alarm(corrupt_id);
            assert_eq!(member.post(STORE, &request).await.err(), Some(Refusal::Corrupt));
        }
        member.set_corrupt_alarm(2);
        let Ok(RepairResponse::Store(mut rows)) = member.post(STORE, &request).await else {
            panic!("expected a store stream")
        };
        let mark = protocol::read_mark(rows.mark.as_bytes()).unwrap();
        assert_eq!(mark.index, member.state.raft.log_position().applied);
        while let Some(part) = rows.chunks.recv().await {
            part.unwrap();
        }
        assert_eq!(
            member.state.repair.peers_under_repair(|id| member.state.peers.active_since(id)),
            [2]
        );
        member.expect_audit("member 2");
    });
}

#[test]
fn request_without_a_ticket_is_rejected() {
    with_member(&[AutoJoin], async |member| {
        let store = StoreRequest { ticket: None, ..store_request(member, 2) };
        let join = JoinRequest { ticket: None, ..join_request(member, 2) };
        member.others.wait(2, standby(None, 1));
        assert_eq!(member.post(STORE, &store).await.err(), Some(Refusal::NoTicket));
        assert_eq!(member.post(JOIN, &join).await.err(), Some(Refusal::NoTicket));
    });
}

#[test]
fn rejected_join_leaves_the_membership_unchanged() {
    with_member(&[AutoJoin], async |member| {
        let refusal = async |id, change: &dyn Fn(&mut JoinRequest)| {
            let mut request = join_request(member, id);
            let before = member.state.cluster.members();
            change(&mut request);
            let refusal = member.json::<Joined>(JOIN, &request).await.unwrap_err();
            assert_eq!(member.state.cluster.members(), before);
            refusal
        };
        let proof = |secret, id| JoinSecret::new(secret).prove(&urls(id));
        let mut config = (*member.state.config).clone();
        config.initial_cluster_token.push('2');
        let token = admit::token_hash(&config);
        let foreign_caller = Caller { cluster_id: 1, member_id: 2 };
        let moved = Refusal::OtherUrls { id: 2, name: "m2".to_owned(), urls: urls(2).concat() };
        assert!(matches!(
            refusal(2, &|request| request.peer_urls.clear()).await,
            Refusal::Malformed(_)
        ));
        assert_eq!(
            refusal(2, &|request| request.proof = proof(SECRET, 3)).await,
            Refusal::OtherSecret
        );
        assert_eq!(
            refusal(2, &|request| request.proof = proof(b"other", 2)).await,
            Refusal::OtherSecret
        );
        assert_eq!(
            refusal(2, &|request| request.former = Some(foreign_caller)).await,
            Refusal::OtherCluster
        );
        assert_eq!(refusal(2, &|request| request.token = token).await, Refusal::OtherToken);
        assert_eq!(
            refusal(4, &|request| (request.token, request.former) = (token, Some(caller(4)))).await,
            Refusal::OtherToken
        );
        assert_eq!(refusal(2, &|request| request.nonce += 1).await, other_process(2));
        assert_eq!(refusal(2, &|request| request.ticket = None).await, Refusal::NoTicket);
        assert_eq!(refusal(4, &|request| request.name = "m2".to_owned()).await, moved);
        assert_eq!(refusal(4, &|request| request.former = Some(caller(2))).await, moved);
        assert_eq!(refusal(1, &|_| ()).await, Refusal::StillConnected(1));

        // Only another member knows these removals.
        let mut other = member.view(3);
        other.removals.add(removal(3, Some(0)));
        other.removals.add(removal(4, None));
        member.others.run(other);
        assert_eq!(refusal(4, &|_| ()).await, Refusal::RemovedByOperator(urls(4).concat()));
        assert_eq!(refusal(2, &|_| ()).await, Refusal::TooManyWithoutLog(2));
        member.change(5, |_| ());
        assert_eq!(
            refusal(2, &|_| ()).await,
            Refusal::TooManyWithoutLog(2),
            "two of four voters are not a quorum"
        );
        member.change(5, |learner| learner.is_learner = true);
        assert_eq!(refusal(2, &|_| ()).await, Refusal::TooManyLearners);
        member.set_corrupt_alarm(1);
        assert_eq!(refusal(2, &|_| ()).await, Refusal::Corrupt);
        member.lose_quorum();
        assert_eq!(refusal(2, &|_| ()).await, Refusal::NoQuorum(Error::Timeout));
    });
}

#[test]
fn join_replaces_only_the_member_with_the_same_peer_url() {
    let cases: [fn(&Running, &mut JoinRequest); 5] = [
        |member, _| member.state.repair.removals.lock().truncate(0),
        |member, _| member.change(2, |old| old.is_learner = true),
        |_, request| request.always = true,
        |_, request| (request.has_log, request.former, request.token) = (true, Some(caller(2)), 0),
        // The old member may have voted, although it never served clients.
        |member, request| {
            member.change(2, |old| old.client_urls.clear());
            request.has_log = true;
            request.former = Some(caller(2));
        },
    ];
    for prepare in cases {
        with_member(&[AutoJoin], async |member| {
            let state = &member.state;
            let mut request = join_request(member, 2);
            state.repair.removals.lock().add(removal(3, Some(0)));
            prepare(member, &mut request);
            let Joined { member_id, members, .. } = member.json(JOIN, &request).await.unwrap();
            let roles: Vec<_> =
                members.iter().map(|listed| (listed.id, listed.is_learner)).collect();
            assert_eq!(roles, [(1, false), (3, false), (member_id, true)]);
            member.expect_audit(&format!("{member_id:x}"));
            let next = state.repair.removals.lock().check_quorum(3, &[&urls(1), &urls(2)], 1);
            assert_eq!(next.is_ok(), request.has_log, "only a missing log counts");
            sleep_ms(1000).await;
            let again = member.json::<Joined>(JOIN, &request).await.unwrap();
            assert_eq!((again.member_id, again.members), (member_id, members));
        });
    }
}

#[test]
fn unauthenticated_promotion_needs_confirmation_from_the_learner() {
    with_member(&[AutoJoin], async |member| {
        for (status, expected) in [
            (view(3), other_process(1)),
            (ClusterView { admits: false, ..view(1) }, Error::PermissionDenied.into()),
            (view(1), Error::MemberNotLearner.into()),
        ] {
            member.others.set_response(1, STATUS, &Status::Running(status));
            assert_eq!(member.post(PROMOTE, &caller(1)).await.err(), Some(expected));
        }
    });
}

#[test]
fn promotion_of_a_member_that_already_promoted_itself_succeeds() {
    for (gates, promotes_itself, expected) in [
        (&[AutoJoin][..], true, Ok(3)),
        (&[AutoJoin], false, Err(Error::MemberNotLearner)),
        (&[], true, Err(Error::MemberNotLearner)),
    ] {
        with_member(gates, async |member| {
            member.others.run(ClusterView { promotes_itself, ..view(1) });
            assert_eq!(
                promote::for_client(&member.state, 1, None).await.map(|members| members.len()),
                expected
            );
        });
    }
}

#[test]
fn auto_join_learner_requests_promotion_once_published() {
    for gates in [&[AutoJoin][..], &[]] {
        with_member(gates, async |Running { state: member, others, .. }| {
            member.cluster.write().members.get_mut(&1).unwrap().is_learner = true;
            member.raft.update_is_learner(&member.cluster.read());
            member.lifecycle.unpublish();
            let task = spawn_local(promote::run(Arc::clone(member)));
            sleep_ms(1100).await;
            assert_eq!(others.take_requests(PROMOTE), [0; 0]);
            member.lifecycle.advance(Transition::Published);
            sleep_ms(2000).await;
            assert_eq!(
                others.take_requests(PROMOTE),
                [2, 3].repeat(3 * gates.len()),
                "the backoff doubles"
            );
            others.set_response(2, PROMOTE, &());
            sleep_ms(2000).await;
            assert!(task.is_finished());
            assert_eq!(member.repair.promotes_itself.load(Ordering::Relaxed), !gates.is_empty());
        });
    }
}

#[test]
fn status_is_confirmed_only_with_a_quorum() {
    with_member(&[], async |member| {
        let status = async |confirm| match member
            .json(STATUS, &StatusRequest { confirm, ..StatusRequest::default() })
            .await
        {
            Ok(Status::Running(view)) => (view.has_leader, view.is_confirmed),
            other => panic!("{other:?}"),
        };
        assert_eq!([status(true).await, status(false).await], [(true, true), (true, false)]);
        member.lose_quorum();
        assert_eq!(status(true).await, (true, false));
        member.lose_leader();
        assert_eq!(status(true).await, (false, false));
    });
}

#[test]
fn learner_requests_promotion_from_the_leader_first() {
    with_member(&[AutoJoin], async |Running { state: member, others, .. }| {
        member.cluster.write().members.get_mut(&1).unwrap().is_learner = true;
        member.raft.update_is_learner(&member.cluster.read());
        member.raft.status.leader.store(3, Ordering::Release);
        spawn_local(promote::run(Arc::clone(member)));
        sleep_ms(300).await;
        assert_eq!(others.take_requests(PROMOTE), [3, 2]);
    });
}
