//! Tests of service calls on a whole member that runs step by step.

mod concurrency;
mod renewals;
mod turns;

use etched_apply::raft_request::RequestKind;
use etched_proto::etcdserverpb as pb;

use crate::work_tests::member::with_member;

#[test]
fn generated_lease_id_skips_existing_leases() {
    const BEFORE: i64 = 20;
    with_member(async |member, client| {
        // Each of the grants below also consumes a generated ID, so skip that many.
        let first = member.state.raft.next_lease_id() + BEFORE + 1;
        let grant = |id| pb::LeaseGrantRequest { id, ttl: 60 };
        member.load(RequestKind::LeaseGrant, (first..first + BEFORE).map(grant));
        let asked = client.ask("/etcdserverpb.Lease/LeaseGrant", &grant(0)).await;
        member.replicate(1).await;
        let granted: pb::LeaseGrantResponse = asked.read_response().await;
        assert_eq!(granted.id, first + BEFORE);
    });
}

#[test]
fn unauthorized_user_changes_do_not_hash_passwords() {
    const INVALID_ARGUMENT: &str = "3";
    with_member(async |member, client| {
        member.add_root();
        member.load(RequestKind::AuthEnable, [pb::AuthEnableRequest {}]);
        let name = "root".to_owned();
        let password = "secret".to_owned();
        let add = pb::AuthUserAddRequest {
            name: name.clone(),
            password: password.clone(),
            ..Default::default()
        };
        let added = client.ask("/etcdserverpb.Auth/UserAdd", &add).await;
        assert_eq!(added.refusal().await, INVALID_ARGUMENT);
        let hashed_password = String::new();
        let change = pb::AuthUserChangePasswordRequest { name, password, hashed_password };
        let changed = client.ask("/etcdserverpb.Auth/UserChangePassword", &change).await;
        assert_eq!(changed.refusal().await, INVALID_ARGUMENT);
        assert!(member.state.auth.passwords.are_unused());
    });
}
