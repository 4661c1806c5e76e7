//! Word splitting and variable substitution, in the syntax common to systemd, Compose and the shell.

/// Maximum length of a substitution result. The limit is needed because variables can refer to each other.
const BYTES_MAX: usize = 1 << 20;

/// The last component of a path.
pub(super) fn base_name(word: &str) -> &str {
    word.rsplit('/').next().unwrap_or(word)
}

pub(super) fn is_server(word: &str) -> bool {
    matches!(base_name(word), "etcd" | "etched")
}

/// Splits at white space outside of quotes, and removes quotes and escapes.
pub(super) fn split(line: &str) -> Result<Vec<String>, String> {
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut quote = None;
    let mut characters = line.chars();
    while let Some(character) = characters.next() {
        match character {
            _ if quote == Some(character) => quote = None,
            '\\' if quote != Some('\'') => {
                if let Some(escaped) = characters.next().filter(|next| *next != '\n') {
                    word.get_or_insert_default().push(escaped);
                }
            }
            '"' | '\'' if quote.is_none() => {
                quote = Some(character);
                word.get_or_insert_default();
            }
            _ if quote.is_none() && character.is_whitespace() => words.extend(word.take()),
            _ => word.get_or_insert_default().push(character),
        }
    }
    words.extend(word);
    quote.map_or(Ok(words), |quote| Err(format!("a quote {quote} is not closed")))
}

const fn is_in_name(character: char) -> bool {
    character.is_ascii_alphanumeric() || character == '_'
}

/// Whether a variable can have this name.
pub(super) fn is_name(text: &str) -> bool {
    !text.is_empty() && text.chars().all(is_in_name)
}

/// The name and the value in `NAME=value`.
pub(super) fn assignment(word: &str) -> Option<(String, String)> {
    let (name, value) = word.split_once('=').filter(|(name, _)| is_name(name))?;
    Some((name.to_owned(), value.to_owned()))
}

/// Substitutes `$NAME`, `${NAME}`, `${NAME:-default}` and `$$`. A variable without a value is an error.
pub(super) fn substitute(
    mut text: &str,
    lookup: &dyn Fn(&str) -> Option<String>,
) -> Result<String, String> {
    let mut result = String::new();
    while let Some((before, after)) = text.split_once('$') {
        result += before;
        let (reference, rest) = match after.strip_prefix('{') {
            Some(inner) => inner.split_once('}').ok_or("a ${ is not closed")?,
            None => split_name(after),
        };
        if reference.is_empty() {
            result.push('$');
            text = rest.strip_prefix('$').unwrap_or(rest);
        } else {
            result += &resolve(reference, lookup)?;
            text = rest;
        }
        if result.len() > BYTES_MAX {
            return Err("its variables are too large".to_owned());
        }
    }
    Ok(result + text)
}

fn split_name(text: &str) -> (&str, &str) {
    text.split_at(text.find(|character| !is_in_name(character)).unwrap_or(text.len()))
}

fn resolve(reference: &str, lookup: &dyn Fn(&str) -> Option<String>) -> Result<String, String> {
    let (name, rule) = split_name(reference);
    let value = lookup(name).filter(|value| !(rule.starts_with(':') && value.is_empty()));
    let rule = rule.trim_start_matches(':');
    match rule.strip_prefix('-') {
        Some(default) if !default.contains('$') => Ok(value.unwrap_or_else(|| default.to_owned())),
        None if rule.is_empty() || rule.starts_with('?') => {
            value.ok_or_else(|| format!("the value of {name} is not in the file"))
        }
        _ => Err(format!("the substitution of {name} has a form that is not supported")),
    }
}
