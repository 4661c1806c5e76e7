//! Decodes v2 API entries, which etcd 3.5 members still propose.
//!
//! Such an entry is an `etcdserverpb.Request` with the fields id (1), method (2), path (3) and value (4). It sets
//! either a member's attributes or the cluster version. Like etcd 3.6, this module converts it to the equivalent v3
//! request.

use bytes::Bytes;
use etched_consensus::{Entry, EntryKind};
use etched_permissions::Caller;
use etched_proto::membershippb;
use etched_proto::wire::take_body;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use serde::Deserialize;

use crate::raft_request::{DecodedEntry, Request, V2_REQUEST};

const ID: u32 = 1;
const PATH: u32 = 3;
const VALUE: u32 = 4;
const PREVIOUS_VALUE: u32 = 6;
const PREVIOUS_INDEX: u32 = 7;
const RECURSIVE: u32 = 12;
/// The first byte of every v2 request, which is the tag of its id. No v3 request starts with it.
const FIRST_BYTE: u8 = 0x08;

/// A member's attributes as JSON.
#[derive(Deserialize)]
struct Attributes {
    #[serde(default)]
    name: String,
    #[serde(rename = "clientURLs", default)]
    client_urls: Option<Vec<String>>,
}

/// A v2 API request.
#[derive(Debug, Default)]
pub struct V2Request {
    id: u64,
    pub method: String,
    pub path: String,
    value: String,
    pub has_condition: bool,
    pub is_recursive: bool,
}

impl V2Request {
    /// Decodes the v2 request in an entry. Returns `None` if the entry does not contain one.
    pub fn from_entry(entry: &Entry) -> Option<Self> {
        if entry.kind != EntryKind::Normal || entry.data.first() != Some(&FIRST_BYTE) {
            return None;
        }
        let request = Self::decode(entry.data.clone()).ok()?;
        let is_write = matches!(request.method.as_str(), "PUT" | "POST" | "DELETE");
        (is_write || request.is_no_op()).then_some(request)
    }

    /// Whether the request changes a v2 key or user. Members and versions are stored under `/0`.
    pub fn is_client_write(&self) -> bool {
        matches!(self.method.as_str(), "PUT" | "POST" | "DELETE")
            && matches!(self.path.split('/').nth(1), Some("1" | "2"))
    }

    /// Whether the request leaves all v3 data unchanged. Examples are the read for `/health` and the tick that expires
    /// v2 keys.
    pub(crate) fn is_no_op(&self) -> bool {
        matches!(self.method.as_str(), "QGET" | "SYNC") || self.is_client_write()
    }

    fn decode(mut data: Bytes) -> Result<Self, prost::DecodeError> {
        let mut found = Self::default();
        let text = |data: &mut Bytes| {
            take_body(data).map(|body| String::from_utf8_lossy(&body).into_owned())
        };
        while !data.is_empty() {
            match decode_key(&mut data)? {
                (ID, WireType::Varint) => found.id = decode_varint(&mut data)?,
                (V2_REQUEST, WireType::LengthDelimited) => found.method = text(&mut data)?,
                (PATH, WireType::LengthDelimited) => found.path = text(&mut data)?,
                (VALUE, WireType::LengthDelimited) => found.value = text(&mut data)?,
                (PREVIOUS_VALUE, WireType::LengthDelimited) => {
                    found.has_condition |= !take_body(&mut data)?.is_empty();
                }
                (PREVIOUS_INDEX, WireType::Varint) => {
                    found.has_condition |= decode_varint(&mut data)? != 0
                }
                (RECURSIVE, WireType::Varint) => {
                    found.is_recursive = decode_varint(&mut data)? != 0
                }
                (tag, wire) => skip_field(wire, tag, &mut data, DecodeContext::default())?,
            }
        }
        Ok(found)
    }
}

/// Decodes a v2 entry and converts it to a v3 request. The request is reported as unknown unless it sets a member's
/// attributes or the cluster version.
///
/// # Errors
/// If the entry is not valid protobuf.
pub fn decode(data: Bytes) -> Result<DecodedEntry, prost::DecodeError> {
    let V2Request { id, path, value, .. } = V2Request::decode(data)?;
    let request = convert_to_v3(&path, &value);
    let unknown = request.is_none().then_some(V2_REQUEST);
    Ok(DecodedEntry { id, caller: Caller::default(), request, unknown })
}

fn convert_to_v3(path: &str, text: &str) -> Option<Request> {
    if path == "/0/version" {
        let ver = text.to_owned();
        return Some(Request::ClusterVersionSet(membershippb::ClusterVersionSetRequest { ver }));
    }
    let member = path.strip_prefix("/0/members/")?.strip_suffix("/attributes")?;
    let member_id = u64::from_str_radix(member, 16).ok()?;
    let Attributes { name, client_urls } = serde_json::from_str(text).ok()?;
    let client_urls = client_urls.unwrap_or_default();
    let attributes = membershippb::Attributes { name, client_urls };
    Some(Request::ClusterMemberAttrSet(membershippb::ClusterMemberAttrSetRequest {
        member_id,
        member_attributes: Some(attributes),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::with_decoded;

    fn decoded(path: &str, value: &str) -> Result<DecodedEntry, String> {
        let mut bytes = vec![0x08, 0x85, 0x01, 0x12, 3];
        bytes.extend_from_slice(b"PUT");
        for (tag, text) in [(0x1a, path), (0x22, value)] {
            bytes.extend_from_slice(&[tag, text.len() as u8]);
            bytes.extend_from_slice(text.as_bytes());
        }
        // etcd always writes these fields.
        bytes.extend_from_slice(&[0x28, 0, 0x32, 0, 0x38, 0, 0x48, 0]);
        let entry = Entry { data: bytes.into(), ..Default::default() };
        let found = with_decoded(&entry, Ok);
        Ok(found.map_err(|fatal| fatal.to_string())?.expect("the entry is not empty"))
    }

    #[test]
    fn v2_attributes_and_version_decode_as_v3_requests() {
        let json = r#"{"name":"default","clientURLs":["http://a:1"]}"#;
        let found = decoded("/0/members/8e9e05c52164694d/attributes", json)
            .expect("the request is supported");
        assert_eq!(found.id, 133);
        let Some(Request::ClusterMemberAttrSet(set)) = found.request else { panic!("attributes") };
        let attributes = set.member_attributes.expect("the request has attributes");
        assert_eq!((set.member_id, &attributes.name[..]), (0x8e9e05c52164694d, "default"));
        assert_eq!(attributes.client_urls, ["http://a:1"]);
        let found = decoded("/0/version", "3.5.0").expect("the request is supported");
        let Some(Request::ClusterVersionSet(set)) = found.request else { panic!("version") };
        assert_eq!(set.ver, "3.5.0");
    }

    #[test]
    fn other_v2_requests_are_rejected_as_unknown() {
        for (path, value) in
            [("/0/key", "v"), ("/0/members/x/attributes", "{}"), ("/0/members/1/attributes", "[")]
        {
            let error = decoded(path, value).expect_err("the request is unsupported");
            assert!(error.contains("holds request 2,"), "{error}");
        }
    }
}
