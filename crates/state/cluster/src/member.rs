//! One member of the cluster, and the JSON form in which etcd stores it.

use bytes::Bytes;
use etched_proto::MemberId;
use etched_proto::etcdserverpb as pb;
use etched_storage::Table;
use serde::{Deserialize, Serialize};

/// A change to a database row: the table, the key and the new value. A value of `None` deletes the row.
pub type Row = (Table, Bytes, Option<Bytes>);

/// A member as etcd writes it in JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Not a [`MemberId`], because etcd applies an entry that adds a member with ID 0, although raft ignores it.
    #[serde(default)]
    pub id: u64,
    #[serde(rename = "peerURLs", default, deserialize_with = "nullable")]
    pub peer_urls: Vec<String>,
    #[serde(rename = "isLearner", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_learner: bool,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    #[serde(
        rename = "clientURLs",
        default,
        skip_serializing_if = "Vec::is_empty",
        deserialize_with = "nullable"
    )]
    pub client_urls: Vec<String>,
}

fn nullable<'de, D: serde::Deserializer<'de>>(input: D) -> Result<Vec<String>, D::Error> {
    Ok(Option::deserialize(input)?.unwrap_or_default())
}

impl Member {
    pub const fn has_id(&self, id: MemberId) -> bool {
        self.id == id.get()
    }

    pub fn to_proto(&self) -> pb::Member {
        pb::Member {
            id: self.id,
            name: self.name.clone(),
            peer_urls: self.peer_urls.clone(),
            client_urls: self.client_urls.clone(),
            is_learner: self.is_learner,
        }
    }

    pub fn json(&self) -> Bytes {
        go_json(self)
    }

    pub fn row(&self) -> Row {
        (Table::Members, hex_key(self.id), Some(self.json()))
    }
}

/// Encodes JSON as Go does. Go escapes some characters that serde does not, and all members must store the same bytes.
pub(crate) fn go_json(value: &impl Serialize) -> Bytes {
    let json =
        serde_json::to_string(value).expect("strings, numbers and booleans always serialize");
    let mut escaped = String::with_capacity(json.len());
    for character in json.chars() {
        match character {
            // In JSON, these characters can occur only inside strings, so escaping them is always safe.
            '<' | '>' | '&' | '\u{2028}' | '\u{2029}' => {
                escaped += &format!("\\u{:04x}", u32::from(character));
            }
            _ => escaped.push(character),
        }
    }
    escaped.into()
}

pub(crate) fn hex_key(id: u64) -> Bytes {
    format!("{id:x}").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_round_trips_through_etcd_json() {
        let member = Member {
            id: 10276657743932975437,
            peer_urls: vec!["http://localhost:2380".to_owned()],
            name: "default".to_owned(),
            ..Member::default()
        };
        let json =
            r#"{"id":10276657743932975437,"peerURLs":["http://localhost:2380"],"name":"default"}"#;
        assert_eq!(member.json(), json);
        assert_eq!(serde_json::from_str::<Member>(json).expect("the JSON is valid"), member);
        let special_chars = Member { name: "<a&\u{2028}é>".to_owned(), ..Member::default() };
        let json = r#"{"id":0,"peerURLs":[],"name":"\u003ca\u0026\u2028é\u003e"}"#;
        assert_eq!(special_chars.json(), json);
        assert_eq!(serde_json::from_str::<Member>(json).expect("the JSON is valid"), special_chars);
        let joining = r#"{"id":5,"peerURLs":null,"isLearner":true,"isPromote":false}"#;
        let joining: Member = serde_json::from_str(joining).expect("the JSON is valid");
        assert!(joining.is_learner && joining.peer_urls.is_empty());
    }
}
