//! Joins a cluster whose peers give fixed responses.

use std::time::Duration;

use bytes::Bytes;
use etched_cluster::initial::InitialMember;
use etched_cluster::member::Member;
use etched_settings::Config;
use http::{Request, Response};

use crate::peers::links::calls::{ChunkReceiver, PeerHttp, ResponseFuture};
use crate::peers::links::client::PeerClient;
use crate::start::bootstrap::running_cluster::join;

fn url(id: u64) -> String {
    format!("http://127.0.0.1:{id}")
}

/// Two etcd members. The first one has not received the log yet, so it lists no members.
struct Peers;

impl PeerHttp for Peers {
    fn request<'a>(
        &'a self,
        peer: &'a str,
        request: Request<Bytes>,
        _: bool,
        _: Duration,
    ) -> ResponseFuture<'a, Bytes> {
        let member = |id| Member { id, peer_urls: vec![url(id)], ..Member::default() };
        let body = match request.uri().path() {
            "/members" if peer == url(1) => "[]".to_owned(),
            "/members" => serde_json::to_string(&[1, 2, 3].map(member)).unwrap(),
            "/version" => r#"{"etcdserver":"3.7.5","etcdcluster":"3.7.0"}"#.to_owned(),
            "/downgrade/enabled" => "false".to_owned(),
            path => panic!("unexpected request for {path}"),
        };
        let response = Response::builder().header("x-etcd-cluster-id", "9").body(body.into());
        Box::pin(async { Ok(response.unwrap()) })
    }

    fn download<'a>(
        &'a self,
        _: &'a str,
        _: Request<Bytes>,
        _: Duration,
    ) -> ResponseFuture<'a, ChunkReceiver> {
        unreachable!("a joining member downloads nothing")
    }
}

#[tokio::test]
async fn joining_member_skips_a_peer_that_lists_no_members() {
    let initial = |id| InitialMember { name: format!("m{id}"), peer_urls: vec![url(id)] };
    let config = Config {
        name: "m3".to_owned(),
        initial_cluster: [1, 2, 3].map(initial).into(),
        ..Config::default()
    };
    let joined = join(&config, &PeerClient::new(Peers)).await.expect("the second peer responds");
    assert_eq!((joined.member_id, joined.cluster_id), (3, 9));
}
