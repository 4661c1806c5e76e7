//! Quotes the arguments of the commands that messages suggest.

use std::ffi::OsStr;

/// Quotes `text` as one POSIX shell word. Line breaks and other control characters are preserved.
pub fn shell_quote(text: &impl AsRef<OsStr>) -> String {
    let text = text.as_ref().to_string_lossy();
    let is_plain =
        |character: char| character.is_ascii_alphanumeric() || "/._-:,@".contains(character);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.into_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_words_with_special_characters_are_quoted() {
        assert_eq!(shell_quote(&"https://a:1,https://b:2"), "https://a:1,https://b:2");
        assert_eq!(shell_quote(&"http://[::1]:2"), "'http://[::1]:2'");
        assert_eq!(shell_quote(&""), "''");
        assert_eq!(shell_quote(&"a b\n$c"), "'a b\n$c'");
        assert_eq!(shell_quote(&"it's"), r"'it'\''s'");
    }
}
