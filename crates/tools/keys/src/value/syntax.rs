//! Detects JSON and YAML, and warns when an edit makes a value invalid.

use saphyr_parser::{Event, Parser};
use serde::de::IgnoredAny;

/// Maximum size of a text that is parsed as YAML.
const YAML_BYTES_MAX: usize = 2 << 20;

/// Checks that a text is a JSON object or list.
fn check_json(text: &str) -> Result<(), String> {
    serde_json::from_str::<IgnoredAny>(text).map_err(|error| error.to_string())?;
    if looks_like_json(text) { Ok(()) } else { Err("expected an object or an array".to_owned()) }
}

fn looks_like_json(text: &str) -> bool {
    text.trim_start().starts_with(['{', '['])
}

/// Checks that a text is a YAML mapping or list. Other text is rejected, although it would be valid YAML as a single
/// string.
fn check_yaml(text: &str) -> Result<(), String> {
    let mut has_structure = false;
    for event in Parser::new_from_str(text) {
        let (event, _) =
            event.map_err(|error| format!("{} at line {}", error.info(), error.marker().line()))?;
        has_structure |= matches!(event, Event::MappingStart(..) | Event::SequenceStart(..));
    }
    if has_structure { Ok(()) } else { Err("expected a mapping or a sequence".to_owned()) }
}

pub fn is_yaml(text: &str) -> bool {
    text.len() <= YAML_BYTES_MAX && text.contains([':', '-']) && check_yaml(text).is_ok()
}

/// Returns a warning if `new` lacks the syntax implied by the old value or the key's name.
pub fn warning(key: &[u8], old: Option<&[u8]>, new: &str) -> Option<String> {
    let old = old.and_then(|old| std::str::from_utf8(old).ok());
    let is_json = key.ends_with(b".json")
        || old.map_or(new.trim_start().starts_with('{'), |old| check_json(old).is_ok());
    let is_named_yaml = key.ends_with(b".yaml") || key.ends_with(b".yml");
    let (name, checked) = if is_json && !is_named_yaml {
        ("JSON", check_json(new))
    } else if new.len() <= YAML_BYTES_MAX && (is_named_yaml || old.is_some_and(is_yaml)) {
        ("YAML", check_yaml(new))
    } else {
        return None;
    };
    Some(format!("This is not valid {name}: {}. Programs that read it may fail.", checked.err()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syntax_warning_appears_only_when_edit_breaks_syntax() {
        for (key, old, new, expected) in [
            ("k", Some("{\"a\":1}"), "{\"a\":1,}", Some("JSON")),
            ("k", Some("{\"a\":1}"), "[]", None),
            ("k", None, "{\"a\":", Some("JSON")),
            ("k", Some("a: 1\nb: 2\n"), "a: 1\n b: 2\n", Some("YAML")),
            ("k", Some("a: 1\n"), "a 1\n", Some("YAML")),
            ("k", Some("a: 1\n"), "a: [2]\n", None),
            ("k.yaml", None, "a: [", Some("YAML")),
            ("k", Some("plain"), "{ also: [plain", None),
        ] {
            let warning = warning(key.as_bytes(), old.map(str::as_bytes), new);
            assert_eq!(warning.as_deref().map(|text| &text[18..22]), expected, "{new}");
        }
    }
}
