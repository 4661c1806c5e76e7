//! Encodes the members in the format of etcd's v2 store, and decodes such a store.
//!
//! Up to 3.6, etcd also reads the members from the v2 store, and expects raft snapshots to contain a v2 store. etcd
//! exits if the v2 store is missing, or does not contain a member that is being removed.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::member::Member;
use crate::state::Cluster;

/// Encodes the cluster's members and version as the JSON of a v2 store.
pub fn encode(cluster: &Cluster) -> Bytes {
    let members = cluster.members.values().map(member).collect();
    let removed = cluster.removed.iter().map(|id| file(format!("/0/removed_members/{id:x}"), ""));
    let mut directories =
        vec![directory("/0/members", members), directory("/0/removed_members", removed.collect())];
    if !cluster.version.is_empty() {
        directories.push(file("/0/version", &cluster.version));
    }
    let root = directory("/", vec![directory("/0", directories), directory("/1", Vec::new())]);
    let (_, root) = root;
    json!({ "Root": root, "CurrentIndex": 0, "CurrentVersion": 2 }).to_string().into()
}

/// The contents of a v2 store.
#[derive(Debug, Default)]
pub struct V2Store {
    /// The present and the removed members.
    pub cluster: Cluster,
    /// The paths of the keys, users and roles of the v2 API.
    pub keys: BTreeSet<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct StoredNode {
    path: String,
    value: String,
    children: Option<BTreeMap<String, Self>>,
}

/// Whether `path` holds client data: a key, a user or a role.
pub fn is_client_data(path: &str) -> bool {
    ["/1/", "/2/users/", "/2/roles/"].iter().any(|directory| path.starts_with(directory))
}

/// Parses the JSON of a v2 store. Returns `None` if the input is not a valid v2 store.
pub fn read(json: &[u8]) -> Option<V2Store> {
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct Stored {
        root: StoredNode,
    }
    let mut nodes = vec![serde_json::from_slice::<Stored>(json).ok()?.root];
    let mut store = V2Store::default();
    let id = |hex: &str| u64::from_str_radix(hex, 16).ok();
    while let Some(StoredNode { path, value, children }) = nodes.pop() {
        match (children, &path.split('/').collect::<Vec<_>>()[..]) {
            (Some(children), _) => nodes.extend(children.into_values()),
            (None, ["", "0", "members", hex, part @ ("raftAttributes" | "attributes")]) => {
                let id = id(hex)?;
                let read = serde_json::from_str::<Member>(&value).ok()?;
                let member = store.cluster.members.entry(id).or_default();
                member.id = id;
                if *part == "attributes" {
                    member.name = read.name;
                    member.client_urls = read.client_urls;
                } else {
                    member.peer_urls = read.peer_urls;
                    member.is_learner = read.is_learner;
                }
            }
            (None, ["", "0", "removed_members", hex]) => {
                store.cluster.removed.insert(id(hex)?);
            }
            _ => store.keys.extend(is_client_data(&path).then(|| path.clone())),
        }
    }
    Some(store)
}

/// The name of a node, and its JSON.
type Node = (String, Value);

fn member(member: &Member) -> Node {
    let path = format!("/0/members/{:x}", member.id);
    let mut raft_attributes = json!({ "peerURLs": member.peer_urls });
    if member.is_learner {
        raft_attributes["isLearner"] = true.into();
    }
    let mut files = vec![file(format!("{path}/raftAttributes"), &raft_attributes.to_string())];
    if !member.client_urls.is_empty() {
        let attributes = json!({ "name": member.name, "clientURLs": member.client_urls });
        files.push(file(format!("{path}/attributes"), &attributes.to_string()));
    }
    directory(path, files)
}

fn directory(path: impl Into<String>, children: Vec<Node>) -> Node {
    node(path.into(), "", Value::Object(Map::from_iter(children)))
}

fn file(path: impl Into<String>, value: &str) -> Node {
    node(path.into(), value, Value::Null)
}

fn node(path: String, value: &str, children: Value) -> Node {
    let name = path.rsplit('/').next().unwrap_or_default().to_owned();
    let node = json!({
        "Path": path, "CreatedIndex": 0, "ModifiedIndex": 0, "ExpireTime": "0001-01-01T00:00:00Z",
        "Value": value, "Children": children,
    });
    (name, node)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_are_encoded_at_the_etcd_v2_store_paths() {
        let url = |port: u16| vec![format!("http://127.0.0.1:{port}")];
        let voter = Member {
            id: 0x1a,
            peer_urls: url(1),
            client_urls: url(2),
            name: "m".into(),
            ..Member::default()
        };
        let learner = Member { id: 0x2b, peer_urls: url(3), is_learner: true, ..Member::default() };
        let mut cluster = Cluster::default();
        cluster.members.extend([(voter.id, voter), (learner.id, learner)]);
        cluster.removed.insert(0x3c);
        cluster.version = "3.7.0".into();
        let store: Value = serde_json::from_slice(&encode(&cluster)).unwrap();
        let value = |path: &str| {
            let node =
                path.split('/').skip(1).fold(&store["Root"], |node, name| &node["Children"][name]);
            assert_eq!(node["Path"], path);
            node["Value"].as_str().unwrap().to_owned()
        };
        assert_eq!(value("/0/members/1a/raftAttributes"), r#"{"peerURLs":["http://127.0.0.1:1"]}"#);
        let attributes: Value = serde_json::from_str(&value("/0/members/1a/attributes")).unwrap();
        assert_eq!(attributes, json!({ "name": "m", "clientURLs": ["http://127.0.0.1:2"] }));
        let raft_attributes: Value =
            serde_json::from_str(&value("/0/members/2b/raftAttributes")).unwrap();
        assert_eq!(
            raft_attributes,
            json!({ "peerURLs": ["http://127.0.0.1:3"], "isLearner": true })
        );
        assert_eq!(value("/0/removed_members/3c"), "");
        assert_eq!(value("/0/version"), "3.7.0");
        let decoded = read(&encode(&cluster)).unwrap();
        assert_eq!(decoded.cluster.members, cluster.members);
        assert_eq!((decoded.cluster.removed, decoded.keys.len()), (cluster.removed, 0));
    }
}
