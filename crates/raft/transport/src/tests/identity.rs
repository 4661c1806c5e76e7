//! Tests of which responses are trusted. Like etcd, the members in these tests do not identify themselves in responses.

use bytes::Bytes;
use http::{HeaderMap, Request, Response};

use super::member::{CLUSTER, Event, Member, PATIENCE, cluster};
use crate::identity::{Proof, RESPONDER, Recipient, header_value};
use crate::{Error, wire};

fn recipient(member_id: u64) -> Recipient {
    Recipient { cluster_id: CLUSTER, member_id, history: None, needs_proof: true }
}

async fn ask(from: &Member, url: &str, to: Recipient) -> Result<Response<Bytes>, Error> {
    let request = Request::get("/leases").extension(to).body(Bytes::new()).unwrap();
    from.transport.local.config.dialer.request_idempotent(url, request, PATIENCE).await
}

#[tokio::test]
async fn request_is_routed_to_the_address_of_the_open_stream() {
    let [one, mut two] = cluster().await;
    let neighbour = Member::start(9).await;
    while one.transport.local.config.dialer.routes.get(2).is_none() {
        tokio::task::yield_now().await;
    }
    ask(&one, &neighbour.url(), recipient(2)).await.unwrap();
    two.wait_for(&Event::Answered("/leases".to_owned(), 404)).await;
}

#[tokio::test]
async fn response_from_an_unidentified_peer_is_rejected_if_proof_is_required() {
    let one = Member::start(1).await;
    let neighbour = Member::start(9).await;
    ask(&one, &neighbour.url(), Recipient { needs_proof: false, ..recipient(2) }).await.unwrap();
    let refused = ask(&one, &neighbour.url(), recipient(2)).await;
    assert!(matches!(refused, Err(Error::Unidentified(2))), "{refused:?}");
}

#[tokio::test]
async fn request_addressed_to_another_member_or_cluster_is_rejected() {
    let member = Member::start(2).await;
    assert_eq!(member.transport.check_recipient(&HeaderMap::new()).unwrap(), None);
    for (cluster_id, member_id, is_served) in
        [(CLUSTER, 2, true), (CLUSTER, 3, false), (CLUSTER + 1, 2, false)]
    {
        let to = Recipient { cluster_id, ..recipient(member_id) };
        let mut headers = HeaderMap::new();
        to.add_headers(&mut headers, true);
        let verified = match member.transport.check_recipient(&headers) {
            Ok(ids) => to.verify(
                &Response::builder().header(RESPONDER, ids.unwrap()).body(()).unwrap(),
                None,
            ),
            Err(refusal) => to.verify(&refusal, Some(Proof::Stream(1))),
        };
        assert_eq!(verified.ok(), is_served.then_some(Some(Proof::Named)), "{to:?}");
    }
}

#[test]
fn response_with_a_wrong_id_is_rejected_despite_an_open_stream() {
    for (name, value) in
        [(RESPONDER, header_value(CLUSTER, 3)), (wire::CLUSTER_ID, crate::local::hex(CLUSTER + 1))]
    {
        let response = Response::builder().header(name, value).body(()).unwrap();
        assert!(recipient(2).verify(&response, Some(Proof::Stream(1))).is_err());
    }
}
