//! Renders a value for display as text, JSON, YAML or a hex dump.

use std::fmt::Write as _;
use std::io::Read as _;

use flate2::read::MultiGzDecoder;
use serde::{Deserialize, Serialize};

use super::tree::{OUTPUT_BYTES_MAX, Tree};
use super::{kubernetes, secret, syntax};

/// Maximum number of bytes shown in a hex dump. Each line of 16 bytes takes 78 characters.
const HEX_BYTES_MAX: usize = 64 << 10;
/// Maximum size of the text returned unless the page requests the whole value.
const TEXT_BYTES_MAX: usize = 256 << 10;
/// Maximum number of commas and brackets in a JSON value. Larger values are shown as text, because each item needs
/// about 100 bytes of memory.
const JSON_ITEMS_MAX: usize = 110_000;
/// The prefix of Kubernetes custom resources, which are stored as JSON.
const RESOURCE: &[u8] = br#"{"apiVersion":"#;
/// The prefix that the Kubernetes API server adds to values that it has encrypted.
const ENCRYPTED: &[u8] = b"k8s:enc:";
const GZIP: &[u8] = b"\x1f\x8b\x08";
/// Maximum decompressed size. A larger value is shown as raw bytes.
const UNZIPPED_BYTES_MAX: u64 = 4 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Format {
    Text,
    Json,
    Yaml,
    Hex,
}

/// How much of a value is shown.
#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(default)]
pub struct Extent {
    /// Show the whole value, regardless of its length.
    pub whole: bool,
    /// Include a Kubernetes object's managed fields, which kubectl also omits by default.
    pub managed: bool,
    /// Mask the data of a Kubernetes Secret.
    pub masked: bool,
    /// Whether the key is named like a Secret's key, regardless of its value.
    #[serde(skip)]
    pub has_secret_key: bool,
}

impl Extent {
    pub fn for_key(self, key: &[u8]) -> Self {
        Self { has_secret_key: secret::is_key(key), ..self }
    }
}

#[derive(Debug, Serialize)]
pub struct View {
    /// A human-readable description of the value's type.
    pub content: &'static str,
    /// The formats in which the value can be shown.
    pub formats: Vec<Format>,
    pub format: Format,
    pub text: String,
    /// Whether `text` is truncated.
    pub is_cut: bool,
    /// Whether the object has `managedFields`, which are omitted by default.
    pub has_managed: bool,
    /// Whether `text` is exactly the stored value, so that it can be edited and written back.
    pub is_exact: bool,
    /// The syntax of `text`, for highlighting.
    pub syntax: Option<Format>,
    pub is_secret: bool,
    /// Whether the stored value is gzip-compressed. All formats except hex show the decompressed bytes.
    pub is_gzip: bool,
}

/// Who last changed a Kubernetes object and when, according to the object.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct Change {
    pub manager: String,
    pub time: String,
}

enum Content<'a> {
    Tree { tree: Tree<'a>, description: &'static str, is_text: bool },
    Text,
    Bytes(&'static str),
}

impl<'a> Content<'a> {
    fn detect(value: &'a [u8]) -> Self {
        if let Some(object) = kubernetes::decode(value) {
            let description = if object.is_known {
                "Kubernetes object"
            } else {
                "Kubernetes object of an unknown type: fields are shown by number"
            };
            return Self::Tree { tree: object.tree, description, is_text: false };
        }
        if value.starts_with(ENCRYPTED) {
            return Self::Bytes("encrypted by the Kubernetes API server");
        }
        let is_special = |char: char| char.is_control() && !matches!(char, '\n' | '\r' | '\t');
        let text = std::str::from_utf8(value).ok().filter(|text| !text.contains(is_special));
        let Some(text) = text else { return Self::Bytes("binary") };
        let structured = text.trim_start().starts_with(['{', '['])
            && text.bytes().filter(|byte| matches!(byte, b',' | b'[' | b'{')).count()
                <= JSON_ITEMS_MAX;
        match structured.then(|| Tree::from_json(text)).flatten() {
            Some(tree) => Self::Tree { tree, description: "JSON", is_text: true },
            None => Self::Text,
        }
    }
}

impl Content<'_> {
    fn is_secret(&self, value: &[u8], has_secret_key: bool) -> bool {
        match self {
            Self::Tree { tree, .. } => has_secret_key || secret::contains_secret(tree),
            _ if value.is_empty() || value.starts_with(ENCRYPTED) => false,
            _ => has_secret_key || secret::has_kind(value),
        }
    }
}

/// Whether a value is a Kubernetes Secret.
pub fn is_secret(stored: &[u8], has_secret_key: bool) -> bool {
    let inner = gunzip(stored);
    let value = inner.as_deref().unwrap_or(stored);
    Content::detect(value).is_secret(value, has_secret_key)
}

/// Decompresses a gzip value. Returns `None` if it is not valid gzip, or if the result is empty or too large.
pub fn gunzip(value: &[u8]) -> Option<Vec<u8>> {
    let mut inner = Vec::new();
    let mut reader =
        MultiGzDecoder::new(value.starts_with(GZIP).then_some(value)?).take(UNZIPPED_BYTES_MAX);
    reader.read_to_end(&mut inner).ok()?;
    (reader.limit() > 0 && !inner.is_empty()).then_some(inner)
}

/// Renders JSON or a Kubernetes object in its default format, in full and without masking. Returns `None` for any other
/// value, which is shown as it is stored.
pub fn decoded(value: &[u8]) -> Option<String> {
    let Content::Tree { tree, is_text, .. } = Content::detect(value) else { return None };
    Some(if is_text && !value.starts_with(RESOURCE) { tree.to_json() } else { tree.to_yaml() })
}

/// Renders a value, in `format` if the value supports it.
pub fn view(stored: &[u8], format: Option<Format>, extent: Extent) -> View {
    let inner = gunzip(stored);
    let mut value = inner.as_deref().unwrap_or(stored);
    let is_gzip = inner.is_some();
    let mut content = Content::detect(value);
    let is_secret = content.is_secret(value, extent.has_secret_key);
    let is_masked = is_secret && extent.masked;
    let (description, formats) = match &mut content {
        Content::Tree { tree, .. } if is_masked && secret::is_object(tree) => {
            secret::mask(tree);
            ("Kubernetes object", vec![Format::Yaml, Format::Json])
        }
        other if is_masked => {
            *other = Content::Text;
            value = secret::MASK.as_bytes();
            ("Secret that cannot be decoded", vec![Format::Text])
        }
        Content::Tree { is_text: true, .. } if value.starts_with(RESOURCE) => {
            ("Kubernetes object", vec![Format::Yaml, Format::Json, Format::Text, Format::Hex])
        }
        Content::Tree { description, is_text: true, .. } => {
            (*description, vec![Format::Json, Format::Yaml, Format::Text, Format::Hex])
        }
        Content::Tree { description, .. } => {
            (*description, vec![Format::Yaml, Format::Json, Format::Hex])
        }
        Content::Text if value.is_empty() => ("empty", vec![Format::Text]),
        Content::Text => ("text", vec![Format::Text, Format::Hex]),
        Content::Bytes(description) => (*description, vec![Format::Hex]),
    };
    let format = format.filter(|format| formats.contains(format)).unwrap_or(formats[0]);
    let mut has_managed = false;
    if let Content::Tree { tree, .. } = &mut content {
        has_managed = tree.get("metadata").is_some_and(|data| data.get("managedFields").is_some());
        if has_managed && !extent.managed && matches!(format, Format::Json | Format::Yaml) {
            tree.remove(&["metadata", "managedFields"]);
        }
    }
    let (mut text, mut is_cut) = match (format, &content) {
        (Format::Json, Content::Tree { tree, .. }) => (tree.to_json(), false),
        (Format::Yaml, Content::Tree { tree, .. }) => (tree.to_yaml(), false),
        (Format::Hex, _) => {
            let length = if extent.whole { stored.len() } else { stored.len().min(HEX_BYTES_MAX) };
            (hex(&stored[..length]), length < stored.len())
        }
        _ => (String::from_utf8_lossy(value).into_owned(), false),
    };
    let limit = if extent.whole { OUTPUT_BYTES_MAX } else { TEXT_BYTES_MAX };
    if text.len() > limit && format != Format::Hex {
        text.truncate(text.floor_char_boundary(limit));
        is_cut = true;
    }
    let is_exact = format == Format::Text && !is_cut && !is_gzip && !is_masked;
    let syntax = match (format, &content) {
        (Format::Hex, _) => None,
        (Format::Text, Content::Tree { .. }) => Some(Format::Json),
        (Format::Text, _) => (!extent.whole && syntax::is_yaml(&text)).then_some(Format::Yaml),
        (format, _) => Some(format),
    };
    View {
        content: description,
        formats,
        format,
        text,
        is_cut,
        has_managed,
        is_exact,
        syntax,
        is_secret,
        is_gzip,
    }
}

/// Returns the newest entry in an object's `managedFields`.
pub fn last_change(value: &[u8]) -> Option<Change> {
    let Content::Tree { tree, .. } = Content::detect(value) else { return None };
    let Tree::List(managers) = tree.get("metadata")?.get("managedFields")? else { return None };
    let changes = managers.iter().filter_map(|entry| {
        let text = |name| entry.get(name).and_then(Tree::text).map(str::to_owned);
        Some(Change { manager: text("manager")?, time: text("time")? })
    });
    changes.max_by(|a, b| a.time.cmp(&b.time))
}

/// Formats a hex dump with 16 bytes per line, their offset and their ASCII characters.
fn hex(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len().div_ceil(16) * 78);
    for (line, chunk) in bytes.chunks(16).enumerate() {
        _ = write!(out, "{:08x} ", line * 16);
        for column in 0..16 {
            let gap = if column == 8 { " " } else { "" };
            _ = match chunk.get(column) {
                Some(byte) => write!(out, "{gap} {byte:02x}"),
                None => write!(out, "{gap}   "),
            };
        }
        out.push_str("  ");
        let to_printable =
            |byte: &u8| if matches!(byte, b' '..=b'~') { char::from(*byte) } else { '.' };
        out.extend(chunk.iter().map(to_printable));
        out.push('\n');
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rendered_as(value: &[u8], format: Option<Format>) -> (Format, String) {
        let view = view(value, format, Extent::default());
        (view.format, view.text)
    }

    #[test]
    fn view_detects_value_format() {
        assert_eq!(
            rendered_as(b"{\"a\":1}", None),
            (Format::Json, "{\n  \"a\": 1\n}\n".to_owned())
        );
        assert_eq!(rendered_as(b"{\"a\":1}", Some(Format::Yaml)).1, "a: 1\n");
        assert_eq!(rendered_as(b"{\"a\":", None), (Format::Text, "{\"a\":".to_owned()));
        assert_eq!(
            rendered_as("при".as_bytes(), Some(Format::Yaml)),
            (Format::Text, "при".to_owned())
        );
        let line = "00000000  00 ff 41                                          ..A\n";
        assert_eq!(rendered_as(b"\0\xffA", None), (Format::Hex, line.to_owned()));
        assert_eq!(view(b"k8s:enc:aescbc:v1:x", None, Extent::default()).formats, [Format::Hex]);
    }

    #[test]
    fn long_value_is_truncated_unless_requested_in_full() {
        let value = "é".repeat(1 << 20);
        let truncated = view(value.as_bytes(), None, Extent::default());
        assert!(truncated.is_cut && !truncated.is_exact && truncated.text.len() == TEXT_BYTES_MAX);
        let whole = view(value.as_bytes(), None, Extent { whole: true, ..Extent::default() });
        assert!(!whole.is_cut && whole.is_exact && whole.text == value);
    }

    #[test]
    fn indented_output_size_is_bounded() {
        let value = format!("{}{}1{}", "[".repeat(120), "1,".repeat(100_000), "]".repeat(120));
        for format in [Format::Json, Format::Yaml] {
            let whole = Extent { whole: true, ..Extent::default() };
            let rendered = view(value.as_bytes(), Some(format), whole);
            assert!(rendered.is_cut && rendered.text.len() == OUTPUT_BYTES_MAX);
        }
    }

    #[test]
    fn custom_resource_renders_as_yaml_and_huge_json_as_text() {
        let resource = br#"{"apiVersion":"v1","kind":"Widget"}"#;
        assert_eq!(rendered_as(resource, None).1, "apiVersion: v1\nkind: Widget\n");
        assert_eq!(
            rendered_as(format!("[{}1]", "1,".repeat(500_000)).as_bytes(), None).0,
            Format::Text
        );
    }

    #[test]
    fn last_change_uses_newest_managed_fields_entry() {
        let value = br#"{"metadata":{"managedFields":[
            {"manager":"kubectl-edit","time":"2026-03-01T10:00:00Z"},
            {"manager":"kubectl-create","time":"2026-02-01T10:00:00Z"}]}}"#;
        let change = last_change(value).unwrap();
        assert_eq!(change.manager, "kubectl-edit");
        assert!(!view(value, None, Extent::default()).text.contains("manager"));
        assert_eq!(last_change(b"{}"), None);
    }
}
