//! Takes the samples of `etchedutl top` for the Load and Leases tabs. The members decide what the user may see.

use etched_activity::{Observer, Report, SampleRequest, Watcher};
use serde::{Deserialize, Serialize};

use crate::error::StoreError;
use crate::leases::Named;
use crate::store::Store;

/// For how long the members count calls.
const WINDOW_MILLIS: u32 = 2000;

#[derive(Debug, Deserialize)]
#[serde(tag = "about", rename_all = "snake_case")]
pub(crate) enum Query {
    Load,
    Leases,
    Lease(Named),
}

#[derive(Debug, Serialize)]
pub(crate) struct Sample {
    #[serde(flatten)]
    report: Report,
    /// Describes the keys of each of the report's watchers.
    watched: Vec<String>,
}

/// # Errors
/// [`StoreError`].
pub(crate) async fn sample(store: &Store, query: Query) -> Result<Sample, StoreError> {
    let none = SampleRequest::default();
    let request = match query {
        Query::Load => SampleRequest { window_ms: WINDOW_MILLIS, watchers: true, ..none },
        Query::Leases => SampleRequest { leases: true, ..none },
        Query::Lease(named) => SampleRequest { leases: true, lease: named.id()?, ..none },
    };
    let mut guard = store.activity.lock().await;
    let observer = match &mut *guard {
        Some(observer) => observer,
        empty => empty.insert(Observer::new(store.channel().await?.0)),
    };
    let report = observer.sample(&store.client, &request).await?;
    Ok(Sample { watched: report.watchers.iter().map(Watcher::keys).collect(), report })
}
