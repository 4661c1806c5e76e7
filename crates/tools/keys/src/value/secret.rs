//! Recognises Kubernetes Secrets, even those that cannot be decoded, and masks their data.

use memchr::memmem::{find, find_iter};

use super::tree::Tree;

/// The placeholder for a Secret's data.
pub const MASK: &str = "••••••";
/// The fields of a Secret that are shown. All other fields are masked, because corruption may have changed the name of
/// `data`.
const UNMASKED_FIELDS: [&str; 5] = ["apiVersion", "kind", "metadata", "type", "immutable"];

/// Whether an API server would store a Secret under this key. The server's key prefix is configurable.
pub fn is_key(key: &[u8]) -> bool {
    key.starts_with(b"/registry/secrets/")
        || key.rsplit(|byte| *byte == b'/').nth(2) == Some(b"secrets")
}

pub fn is_object(tree: &Tree<'_>) -> bool {
    let text = |name| tree.get(name).and_then(Tree::text);
    (text("apiVersion"), text("kind")) == (Some("v1"), Some("Secret"))
}

/// Whether a value is a Secret, even one without an API version, or a list that contains a Secret.
pub fn contains_secret(tree: &Tree<'_>) -> bool {
    let has_data = tree.get("data").or(tree.get("stringData")).is_some();
    match (tree.get("kind").and_then(Tree::text), tree.get("items").unwrap_or(tree)) {
        // The kind alone is not enough, because a reference to a Secret also has the kind `Secret`.
        (Some("Secret"), _) => has_data || is_object(tree),
        (Some("SecretList"), _) => true,
        (_, Tree::List(items)) => items.iter().any(contains_secret),
        _ => false,
    }
}

/// Whether the raw bytes of an undecodable value declare the kind `Secret`, in protobuf, JSON or YAML.
pub fn has_kind(value: &[u8]) -> bool {
    const JSON_FIELD: &[u8] = br#""kind""#;
    let value = value.strip_prefix("\u{feff}".as_bytes()).unwrap_or(value);
    let is_in_json = |at: usize| {
        let rest = value[at + JSON_FIELD.len()..].trim_ascii_start().strip_prefix(b":");
        rest.is_some_and(|rest| rest.trim_ascii_start().starts_with(br#""Secret""#))
    };
    let lines = || value.split(|byte| *byte == b'\n');
    let has_kind = |kind: &[u8]| lines().any(|line| yaml_kind(line) == Some(kind));
    let is_item = |line: &[u8]| line.get(2..).and_then(yaml_kind) == Some(b"Secret");
    find(value, b"\x02v1\x12\x06Secret").is_some()
        || find_iter(value, JSON_FIELD).any(is_in_json)
        || has_kind(b"Secret")
        || has_kind(b"SecretList")
        || has_kind(b"List") && lines().any(is_item)
}

/// Returns the value of a `kind:` line, without quotes or comments.
fn yaml_kind(line: &[u8]) -> Option<&[u8]> {
    let rest = line.strip_prefix(b"kind")?.trim_ascii_start().strip_prefix(b":")?;
    rest.split(|byte| byte.is_ascii_whitespace() || b"\"'".contains(byte))
        .find(|word| !word.is_empty())
}

/// Masks the data of a decoded Secret, including the copy that `kubectl apply` stores in an annotation.
pub fn mask(secret: &mut Tree<'_>) {
    if let Tree::Map(fields) = secret {
        for (_, value) in fields.iter_mut().filter(|(name, _)| !UNMASKED_FIELDS.contains(&&**name))
        {
            hide(value, |_| true);
        }
    }
    match secret.get_mut("metadata") {
        Some(metadata @ Tree::Map(_)) => {
            if let Some(annotations) = metadata.get_mut("annotations") {
                hide(annotations, |name| !name.starts_with("kubernetes.io/service-account."));
            }
        }
        Some(damaged) => hide(damaged, |_| true),
        None => {}
    }
}

/// Masks the map entries whose names satisfy `is_hidden`. A value that is not a map is masked entirely.
fn hide(tree: &mut Tree<'_>, is_hidden: fn(&str) -> bool) {
    let Tree::Map(fields) = tree else {
        *tree = Tree::Text(MASK.into());
        return;
    };
    for (_, value) in fields.iter_mut().filter(|(name, _)| is_hidden(name)) {
        *value = Tree::Text(MASK.into());
    }
}
