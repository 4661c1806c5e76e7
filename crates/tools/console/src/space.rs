//! Exact sizes and quotas, as `etchedutl du` and `etchedutl quota list` show them. Only etched members report them, so
//! the sizes fall back on the estimates of [`usage`].

use bytes::Bytes;
use etched_activity::space;
use etched_proto::etchedpb::{self as pb, UsageRequest, UsageResponse};
use serde::{Deserialize, Serialize};

use crate::error::StoreError;
use crate::keys::Key;
use crate::store::Store;
use crate::usage;

/// Maximum number of entries per level. The smaller ones are only counted.
const ENTRIES_MAX: u32 = 20;
/// The only separator at which members split keys.
const SLASH: &[u8] = b"/";

#[derive(Debug, Deserialize)]
pub(crate) struct Query {
    #[serde(default)]
    prefix: Key,
    separator: Key,
}

#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(crate) enum Sizes {
    /// The fields are those of [`UsageResponse`].
    Exact {
        total: Size,
        entries: Vec<Size>,
        omitted: u64,
        largest: Vec<Size>,
    },
    Estimated(usage::Usage),
}

#[derive(Debug, Serialize)]
pub(crate) struct Size {
    name: Key,
    is_prefix: bool,
    keys: u64,
    current_bytes: u64,
    history_bytes: u64,
}

impl From<pb::Size> for Size {
    fn from(pb::Size { name, is_prefix, keys, current_bytes, history_bytes }: pb::Size) -> Self {
        Self { name: Key(name), is_prefix, keys, current_bytes, history_bytes }
    }
}

#[derive(Debug, Serialize)]
pub(crate) struct Quotas {
    quotas: Vec<Quota>,
    is_unreadable: bool,
}

#[derive(Debug, Serialize)]
struct Quota {
    used: Size,
    limit_bytes: u64,
}

/// # Errors
/// [`StoreError`].
pub(crate) async fn sizes(store: &Store, query: Query) -> Result<Sizes, StoreError> {
    let Query { prefix, separator } = query;
    let exact = if separator.0 == SLASH { measure(store, prefix.0.clone()).await? } else { None };
    let Some(mut exact) = exact else {
        return Ok(Sizes::Estimated(usage::usage(store, &prefix, &separator).await?));
    };
    // One key outside "/", as Kubernetes and the quotas have, would otherwise leave all other keys in a single row.
    if let Some(at) = exact.entries.iter().position(|it| it.is_prefix && it.name == SLASH)
        && let Some(inner) = measure(store, Bytes::from_static(SLASH)).await?
    {
        if at == 0 {
            exact.largest = inner.largest;
        }
        exact.omitted += inner.omitted;
        exact.entries.remove(at);
        exact.entries.extend(inner.entries);
        exact.entries.sort_by_key(|it| std::cmp::Reverse(it.current_bytes + it.history_bytes));
    }
    Ok(Sizes::Exact {
        total: exact.total.unwrap_or_default().into(),
        entries: exact.entries.into_iter().map(Size::from).collect(),
        omitted: exact.omitted,
        largest: exact.largest.into_iter().map(Size::from).collect(),
    })
}

async fn measure(store: &Store, prefix: Bytes) -> Result<Option<UsageResponse>, StoreError> {
    let request = &UsageRequest { prefix, limit: ENTRIES_MAX, serializable: true };
    let call = |login| async move { space::usage(&store.client, &login, request).await };
    Ok(store.read_at_any_member(call).await?.map(|(usage, _)| usage))
}

/// Returns `None` if no reachable member enforces quotas.
///
/// # Errors
/// [`StoreError`].
pub(crate) async fn quotas(store: &Store) -> Result<Option<Quotas>, StoreError> {
    let call = |login| async move { space::quotas(&store.client, &login).await };
    let quota = |pb::QuotaUsage { used, limit_bytes }| Quota {
        used: used.unwrap_or_default().into(),
        limit_bytes,
    };
    Ok(store.read_at_any_member(call).await?.map(|response| Quotas {
        quotas: response.quotas.into_iter().map(quota).collect(),
        is_unreadable: response.is_unreadable,
    }))
}
