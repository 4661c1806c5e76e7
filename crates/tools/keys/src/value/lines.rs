//! Renders values and their differences as lines of plain text, for the command line.

use super::difference::{Line, difference_of_values};
use super::view::{self, Extent, view};

/// Whether a key's value is a Kubernetes Secret.
pub fn is_secret(key: &[u8], value: &[u8]) -> bool {
    view::is_secret(value, super::secret::is_key(key))
}

/// Renders a value in its most readable format: text, JSON, YAML or hex. Kubernetes objects are rendered as YAML.
pub fn of_value(key: &[u8], value: &[u8], masked: bool) -> Vec<String> {
    let view = view(value, None, Extent { masked, ..Extent::default() }.for_key(key));
    let lines = view.text.split_terminator('\n').map(str::to_owned);
    let note = view.is_cut.then(|| format!("(shortened: the value has {} bytes)", value.len()));
    lines.chain(note).collect()
}

/// Returns a line diff of two values, with context. Each line starts with `+`, `-`, a space, `@` for omitted lines, or
/// `(` for a note.
pub fn of_difference(key: &[u8], old: &[u8], new: &[u8], masked: bool) -> Vec<String> {
    let extent = Extent { masked, ..Extent::default() }.for_key(key);
    let difference = difference_of_values(Some(old), Some(new), extent);
    let line = |Line { mark, text }| match mark {
        '@' if text == "1" => "@ 1 equal line".to_owned(),
        '@' => format!("@ {text} equal lines"),
        mark => format!("{mark}{text}"),
    };
    let notes = [
        difference.is_cut.then_some("(shortened: more lines differ)"),
        difference.has_other_end.then_some("(only one of the values ends with a line break)"),
    ];
    let notes = notes.into_iter().flatten().map(str::to_owned);
    difference.lines.into_iter().map(line).chain(notes).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resources_render_as_yaml_and_diff_sides_share_a_format() {
        let resource = br#"{"apiVersion":"v1","kind":"Widget"}"#;
        assert_eq!(of_value(b"a", resource, true), ["apiVersion: v1", "kind: Widget"]);
        assert_eq!(of_difference(b"a", b"red", b"green", true), ["-red", "+green"]);
        let lines = of_difference(b"a", br#"{"a":1}"#, br#"{"a":"#, true);
        assert_eq!(lines, [r#"-{"a":1}"#, r#"+{"a":"#]);
    }

    #[test]
    fn what_the_lines_do_not_show_is_noted() {
        let last = |lines: Vec<String>| lines.last().unwrap().clone();
        assert!(last(of_value(b"a", &vec![b'x'; 1 << 20], true)).contains("1048576 bytes"));
        assert!(last(of_difference(b"a", b"x", b"x\n", true)).contains("line break"));
    }
}
