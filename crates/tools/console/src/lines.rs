//! Renders values and diffs as plain text for command-line output.

use crate::difference::{Difference, difference, difference_of_values};
use crate::view::{self, Extent, Format, View, view};

fn shown(value: &[u8], format: Option<Format>) -> View {
    view(value, format, Extent::default())
}

/// Renders a value in the console's default format for it: text, JSON, YAML or hex. Kubernetes objects are rendered as
/// YAML.
pub fn readable(value: &[u8]) -> String {
    shown(value, None).text
}

/// Whether the console treats a key's value as a Kubernetes Secret.
pub fn is_secret(key: &[u8], value: &[u8]) -> bool {
    view::is_secret(value, masking(key).has_secret_key)
}

fn masking(key: &[u8]) -> Extent {
    Extent { masked: true, ..Extent::default() }.for_key(key)
}

/// Like [`readable`], but masks the data of a Secret.
pub fn masked(key: &[u8], value: &[u8]) -> String {
    view(value, None, masking(key)).text
}

/// Like [`differing_lines`], but masks the data of a Secret.
pub fn masked_differing_lines(key: &[u8], old: &[u8], new: &[u8]) -> Vec<String> {
    marked(difference_of_values(Some(old), Some(new), masking(key)))
}

/// Returns a line diff of two values, with context. Each line starts with `+`, `-`, a space, or `@` for omitted lines.
pub fn differing_lines(old: &[u8], new: &[u8]) -> Vec<String> {
    let mut old_view = shown(old, None);
    let mut new_view = shown(new, None);
    if old_view.format != new_view.format {
        let formats = [Format::Text, Format::Hex]
            .into_iter()
            .find(|format| old_view.formats.contains(format) && new_view.formats.contains(format));
        old_view = shown(old, formats);
        new_view = shown(new, formats);
    }
    marked(difference(&old_view.text, &new_view.text))
}

fn marked(difference: Difference) -> Vec<String> {
    let lines = difference.lines.into_iter();
    let line = |mark, text| match mark {
        '@' if text == "1" => "@ 1 equal line".to_owned(),
        '@' => format!("@ {text} equal lines"),
        mark => format!("{mark}{text}"),
    };
    lines.map(|found| line(found.mark, found.text)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resources_render_as_yaml_and_diff_sides_share_a_format() {
        let resource = br#"{"apiVersion":"v1","kind":"Widget"}"#;
        assert_eq!(readable(resource), "apiVersion: v1\nkind: Widget\n");
        assert_eq!(readable(b"red"), "red");
        assert_eq!(differing_lines(b"red", b"green"), ["-red", "+green"]);
        assert_eq!(differing_lines(br#"{"a":1}"#, br#"{"a":"#), [r#"-{"a":1}"#, r#"+{"a":"#]);
    }
}
