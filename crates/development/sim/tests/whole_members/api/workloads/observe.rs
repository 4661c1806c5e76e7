//! An observer of the election. It must receive only values that a leader has held, and must not get stuck on a former
//! leader.

use std::rc::Rc;
use std::time::Duration;

use etched_fuzz::Rng;
use etched_proto::mvccpb::KeyValue;
use etched_proto::v3electionpb::{LeaderRequest, LeaderResponse};
use tokio::time::{Instant, sleep, timeout};

use super::super::client::{APP, Client, Stream, rpc};
use super::super::history::History;
use super::super::model::Span;
use super::super::world::World;
use super::locks::ELECTION;

/// In a healthy cluster, an observer learns of a change within this time.
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(1);

pub(super) async fn run(world: &Rc<World>, rng: &mut Rng) {
    let client = Client::grpc(world, APP, rng);
    while !world.is_over() {
        let mut stream = client.open(&rpc::OBSERVE).await;
        stream.send(&LeaderRequest { name: ELECTION.into() }, true);
        follow(&client, stream).await;
        sleep(RESPONSE_TIME_MAX).await;
    }
}

async fn follow(client: &Client, mut stream: Stream) {
    let world = &client.world;
    let opened = Instant::now();
    let mut last: Option<KeyValue> = None;
    while !world.is_over() {
        let began = Instant::now();
        let before = world.history().revision();
        let next = timeout(RESPONSE_TIME_MAX, stream.next::<LeaderResponse>()).await;
        match next {
            Ok(Ok(Some(response))) => {
                let history = &mut *world.history();
                let revision = history.observe(response.header, 0);
                let kv = response.kv.expect("a leader has a key");
                let has_led = (kv.mod_revision..=revision)
                    .any(|past_revision| leader(history, past_revision).as_ref() == Some(&kv));
                assert!(has_led, "an observer gets a value that no leader had: {kv:?}");
                world.count("observed leaders", 1);
                let is_older = last.is_some_and(|last| kv.mod_revision < last.mod_revision);
                world.count("leaders older than the last value", usize::from(is_older));
                last = Some(kv);
            }
            Ok(Ok(None)) => panic!("Observe ends without an error"),
            Ok(Err(status)) => {
                return client.check_end(&rpc::OBSERVE, &stream, &(), opened, Some(&status));
            }
            Err(_) => {
                let history = &*world.history();
                let current = leader(history, history.revision());
                let is_settled = current.is_some() && current == leader(history, before);
                let is_stale = is_settled && current != last && world.is_healthy_since(began);
                assert!(!is_stale, "an observer misses the leader: {current:?}");
            }
        }
    }
}

fn leader(history: &History, revision: i64) -> Option<KeyValue> {
    let queue = history.range(&Span::prefix(&format!("{ELECTION}/")), revision);
    queue.into_iter().min_by_key(|kv| kv.create_revision)
}
