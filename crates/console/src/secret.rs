//! Recognises a Secret of Kubernetes, also one that cannot be decoded, and hides its data.

use memchr::memmem::find;

use crate::tree::Tree;

/// Stands for the data of a Secret.
pub(crate) const MASK: &str = "••••••";
/// All other fields are hidden, because damage may have changed the name of `data`.
const SHOWN: [&str; 5] = ["apiVersion", "kind", "metadata", "type", "immutable"];

/// Whether an API server would keep a Secret in this key. Its prefix is a setting.
pub(crate) fn is_key(key: &[u8]) -> bool {
    key.starts_with(b"/registry/secrets/")
        || key.rsplit(|byte| *byte == b'/').nth(2) == Some(b"secrets")
}

pub(crate) fn is_object(tree: &Tree<'_>) -> bool {
    let text = |name| tree.get(name).and_then(Tree::text);
    (text("apiVersion"), text("kind")) == (Some("v1"), Some("Secret"))
}

/// Whether a value that cannot be decoded has the kind of a Secret, in protobuf, JSON or YAML.
pub(crate) fn has_kind(value: &[u8]) -> bool {
    let marks: [&[u8]; 3] =
        [b"\x02v1\x12\x06Secret", br#""kind":"Secret""#, br#""kind": "Secret""#];
    let is_kind = |line: &[u8]| {
        let kind = line.strip_prefix(b"kind:").map(<[u8]>::trim_ascii);
        matches!(kind, Some(b"Secret" | b"\"Secret\"" | b"'Secret'"))
    };
    marks.iter().any(|mark| find(value, mark).is_some())
        || value.split(|byte| *byte == b'\n').any(is_kind)
}

/// Hides the data of a decoded Secret. `kubectl apply` keeps a copy of it in an annotation.
pub(crate) fn mask(secret: &mut Tree<'_>) {
    if let Tree::Map(fields) = secret {
        for (_, value) in fields.iter_mut().filter(|(name, _)| !SHOWN.contains(&&**name)) {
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

/// Hides some values of a map, or all of anything else.
fn hide(tree: &mut Tree<'_>, is_hidden: fn(&str) -> bool) {
    let Tree::Map(fields) = tree else {
        *tree = Tree::Text(MASK.into());
        return;
    };
    for (_, value) in fields.iter_mut().filter(|(name, _)| is_hidden(name)) {
        *value = Tree::Text(MASK.into());
    }
}
