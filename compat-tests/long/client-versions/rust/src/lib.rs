//! Does on each cluster what ../go/main.go does, with the crate etcd-client, which speaks gRPC by tonic.
//!
//!     client PREFIX CA CERTIFICATE KEY CLUSTER=URL,URL...

use std::error::Error;
use std::time::{Duration, Instant};

use etcd_client::{
    Certificate, Client, ConnectOptions, EventType, GetOptions, Identity, PutOptions, TlsOptions,
    WatchOptions,
};

/// Nothing, or why a case failed.
pub type Outcome = Result<(), Box<dyn Error + Send + Sync>>;

const LEASE_SECONDS: i64 = 5;
const DEADLINE: Duration = Duration::from_secs(30);

/// Runs the cases on the clusters that the arguments name.
pub async fn run() -> Outcome {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [prefix, ca, certificate, key, clusters @ ..] = arguments.as_slice() else {
        return Err("PREFIX CA CERTIFICATE KEY CLUSTER=URL,URL... are needed".into());
    };
    let identity = Identity::from_pem(std::fs::read(certificate)?, std::fs::read(key)?);
    let authority = Certificate::from_pem(std::fs::read(ca)?);
    let tls = TlsOptions::new().ca_certificate(authority).identity(identity);
    let users = clusters.iter().filter_map(|argument| {
        let (cluster, urls) = argument.split_once('=')?;
        let urls: Vec<_> = urls.split(',').map(str::to_owned).collect();
        let options =
            urls[0].starts_with("https:").then(|| ConnectOptions::new().with_tls(tls.clone()));
        Some(tokio::spawn(run_all(cluster.to_owned(), urls, options, prefix.clone())))
    });
    for user in users.collect::<Vec<_>>() {
        user.await?;
    }
    Ok(())
}

/// Runs all cases on one cluster, with one client.
async fn run_all(
    cluster: String,
    urls: Vec<String>,
    options: Option<ConnectOptions>,
    prefix: String,
) {
    for case in ["put", "get", "watch", "lease", "lock"] {
        let work = async {
            let client = Client::connect(&urls, options.clone()).await?;
            match case {
                "put" => put(client, &prefix).await,
                "get" => get(client, &prefix).await,
                "watch" => watch(client, &prefix).await,
                "lease" => lease(client, &prefix).await,
                _ => lock(client, &prefix).await,
            }
        };
        let outcome =
            tokio::time::timeout(DEADLINE, work).await.unwrap_or_else(|late| Err(late.into()));
        let said = outcome.map_or_else(|error| format!("{error:?}"), |()| "ok".to_owned());
        println!("{cluster}\t{case}\t{}", said.split_whitespace().collect::<Vec<_>>().join(" "));
    }
}

fn expect<T: PartialEq + std::fmt::Debug>(what: &str, found: T, expected: T) -> Outcome {
    if found == expected {
        Ok(())
    } else {
        Err(format!("{what}: {found:?}, not {expected:?}").into())
    }
}

async fn put(mut client: Client, prefix: &str) -> Outcome {
    let key = format!("{prefix}/key");
    client.put(key.as_str(), "old", None).await?;
    let answer = client.put(key, "value", Some(PutOptions::new().with_prev_key())).await?;
    expect("the value before", answer.prev_key().map(|kv| kv.value()), Some(b"old"))
}

async fn get(mut client: Client, prefix: &str) -> Outcome {
    let answer = client.get(format!("{prefix}/key"), None).await?;
    expect("the value", answer.kvs().first().map(|kv| kv.value()), Some(b"value"))
}

async fn watch(mut client: Client, prefix: &str) -> Outcome {
    let options = WatchOptions::new().with_prefix();
    let mut answers = client.watch(format!("{prefix}/watched"), Some(options)).await?;
    let key = format!("{prefix}/watched/a");
    client.put(key.as_str(), "1", None).await?;
    client.delete(key, None).await?;
    let mut events = Vec::new();
    while events.len() < 2 {
        let answer = answers.message().await?.ok_or("the watch ended")?;
        events.extend(answer.events().iter().map(|event| event.event_type()));
    }
    expect("the events", events, vec![EventType::Put, EventType::Delete])
}

/// Holds a key for longer than the lease would last without renewals, then revokes it.
async fn lease(mut client: Client, prefix: &str) -> Outcome {
    let id = client.lease_grant(LEASE_SECONDS, None).await?.id();
    let key = format!("{prefix}/leased");
    client.put(key.as_str(), "", Some(PutOptions::new().with_lease(id))).await?;
    let (mut keeper, mut answers) = client.lease_keep_alive(id).await?;
    let began = Instant::now();
    while began.elapsed() <= Duration::from_secs(LEASE_SECONDS as u64) {
        keeper.keep_alive().await?;
        let answer = answers.message().await?.ok_or("the renewals ended")?;
        expect("the time of a renewal", answer.ttl(), LEASE_SECONDS)?;
        // This client leaves the renewals to its user.
        tokio::time::sleep(Duration::from_secs(LEASE_SECONDS as u64) / 3).await;
    }
    expect("keys that are kept", count(&mut client, &key).await?, 1)?;
    client.lease_revoke(id).await?;
    expect("keys whose lease was revoked", count(&mut client, &key).await?, 0)
}

/// Two ask for one lock; the second gets it when the first gives it back.
async fn lock(mut client: Client, prefix: &str) -> Outcome {
    let name = format!("{prefix}/lock");
    let first = client.lock(name.as_str(), None).await?;
    let mut other = client.clone();
    let asked = name.clone();
    let second = tokio::spawn(async move { other.lock(asked, None).await });
    while count(&mut client, &name).await? < 2 {}
    expect("the second has a lock that is held", second.is_finished(), false)?;
    client.unlock(first.key()).await?;
    let second = second.await??;
    client.unlock(second.key()).await?;
    Ok(())
}

async fn count(client: &mut Client, prefix: &str) -> Result<i64, etcd_client::Error> {
    let options = GetOptions::new().with_prefix().with_count_only();
    Ok(client.get(prefix, Some(options)).await?.count())
}
