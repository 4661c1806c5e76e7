//! The stored form of the quotas of prefixes: one ordinary key, whose value begins with a marker.
//!
//! An ordinary key is replicated, backed up and restored without further code, and is harmless on etcd. This one is the
//! smallest valid key, so a range excludes it by starting one key later. Without the marker, its value is a user's data.

use bytes::Bytes;
use prost::Message as _;

use crate::etchedpb::{Quota, StoredQuotas};

/// The key that holds all quotas.
pub const KEY: Bytes = Bytes::from_static(&[0]);
/// The smallest key after [`KEY`].
pub const NEXT_KEY: Bytes = Bytes::from_static(&[0, 0]);
/// Each quota has two series in the metrics. A longer list is unreadable.
pub const QUOTAS_MAX: usize = 4096;
/// The length of the longest prefix. With it, all quotas fit into one request of the default size.
pub const PREFIX_BYTES_MAX: usize = 256;

const MARKER: &[u8] = b"etched quotas\n";

/// The value has the marker, but is no valid list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Unreadable;

/// Whether a value of [`KEY`] claims to hold quotas.
pub fn is_marked(value: &[u8]) -> bool {
    value.starts_with(MARKER)
}

/// Encodes quotas, which must be in the order of their prefixes.
pub fn encode(quotas: Vec<Quota>) -> Bytes {
    [MARKER, &StoredQuotas { quotas }.encode_to_vec()].concat().into()
}

/// Decodes a value of [`KEY`].
///
/// # Errors
/// The marker is missing, or the list is malformed, too long or out of order.
pub fn decode(value: &[u8]) -> Result<Vec<Quota>, Unreadable> {
    let list = value.strip_prefix(MARKER).ok_or(Unreadable)?;
    let StoredQuotas { quotas } = StoredQuotas::decode(list).map_err(|_| Unreadable)?;
    let is_valid = quotas.len() <= QUOTAS_MAX
        && quotas.iter().all(|quota| (1..=PREFIX_BYTES_MAX).contains(&quota.prefix.len()))
        && quotas.is_sorted_by(|low, high| low.prefix < high.prefix);
    if is_valid { Ok(quotas) } else { Err(Unreadable) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(prefixes: &[&str]) -> Vec<Quota> {
        let quota = |prefix: &&str| Quota { prefix: prefix.to_string().into(), limit_bytes: 7 };
        prefixes.iter().map(quota).collect()
    }

    #[test]
    fn stored_form_does_not_change() {
        let stored = b"etched quotas\n\x0a\x07\x0a\x03/a/\x10\x07";
        assert_eq!(encode(list(&["/a/"])), &stored[..]);
        assert_eq!(decode(stored), Ok(list(&["/a/"])));
    }

    #[test]
    fn invalid_lists_are_unreadable() {
        let long = "p".repeat(PREFIX_BYTES_MAX + 1);
        for prefixes in [&["b", "a"][..], &["a", "a"], &[""], &[&long]] {
            assert_eq!(decode(&encode(list(prefixes))), Err(Unreadable), "{prefixes:?}");
        }
        assert_eq!(decode(b"etched quotas\n\x0a\x07"), Err(Unreadable));
        assert_eq!(decode(b""), Err(Unreadable));
    }
}
