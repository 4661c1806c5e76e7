//! Finds banned words, and crates that are missing from the code map.

use crate::files::TextFile;

/// Home and temporary directories, whose paths are meaningless on other machines. The strings are split so that this
/// file passes the check.
const DIRECTORIES: [&str; 6] = [
    concat!("/ho", "me/"),
    concat!("/Us", "ers/"),
    concat!("/ro", "ot/"),
    concat!("/t", "mp/"),
    concat!("/var/t", "mp/"),
    concat!("/var/fol", "ders/"),
];

/// Package registry hosts. Which registry a build uses depends on the machine.
const REGISTRIES: [&str; 5] = [
    concat!("static.cra", "tes.io"),
    concat!("index.cra", "tes.io"),
    concat!("proxy.gol", "ang.org"),
    concat!("pypi.", "org/simple"),
    concat!("files.pyth", "onhosted.org"),
];

/// Markers of deferred work, which belongs in the issue tracker.
const WORK_MARKERS: [&str; 3] = [concat!("TO", "DO"), concat!("FIX", "ME"), concat!("XX", "X")];

/// Placeholder macros, debugging leftovers, and the attribute that hides a failing test.
const MACROS: [&str; 4] = [
    concat!("todo", "!("),
    concat!("unimple", "mented!("),
    concat!("db", "g!("),
    concat!("#[ig", "nore"),
];

/// Reports banned words and crates that are missing from the code map.
pub(super) fn check(files: &[TextFile]) -> Vec<String> {
    let mut failures: Vec<String> = files.iter().flat_map(banned_words).collect();
    failures.extend(crates_missing_in_code_map(files));
    failures
}

fn banned_words(file: &TextFile) -> Vec<String> {
    if file.path.ends_with(".lock") || file.path.ends_with("go.sum") {
        return Vec::new();
    }
    let lines = file.text.lines().enumerate();
    lines
        .filter_map(|(index, line)| {
            let word = banned_word(line, file.is_rust())?;
            Some(format!("{}:{}: banned text {word}", file.path, index + 1))
        })
        .collect()
}

fn banned_word(line: &str, is_rust: bool) -> Option<&'static str> {
    let location =
        DIRECTORIES.iter().chain(&REGISTRIES).find(|location| starts_a_word(line, location));
    let marker = WORK_MARKERS.iter().find(|word| is_a_word(line, word));
    let banned_macro = MACROS.iter().find(|name| is_rust && starts_a_word(line, name));
    location.or(marker).or(banned_macro).copied()
}

/// Whether `part` occurs in the line, other than as the continuation of a longer word or path.
fn starts_a_word(line: &str, part: &str) -> bool {
    line.match_indices(part).any(|(index, _)| {
        let before = line[..index].chars().next_back();
        !before.is_some_and(|before| before.is_alphanumeric() || "_-.}".contains(before))
    })
}

/// Whether `word` occurs in the line as a whole word. A match after a dot is ignored, because Go's `context` package
/// has a function with such a name.
fn is_a_word(line: &str, word: &str) -> bool {
    let part = |c: char| c.is_alphanumeric() || c == '_';
    line.match_indices(word).any(|(index, _)| {
        let before = line[..index].chars().next_back();
        let after = line[index + word.len()..].chars().next();
        !before.is_some_and(|c| part(c) || c == '.') && !after.is_some_and(part)
    })
}

/// The code map must list every crate, so that a newcomer can find it. A crate with its own workspace is a test tool,
/// and is exempt.
fn crates_missing_in_code_map(files: &[TextFile]) -> Vec<String> {
    let map = files.iter().find(|file| file.path == "docs/ARCHITECTURE.md");
    let Some(map) = map else { return vec!["docs/ARCHITECTURE.md is missing".to_owned()] };
    let workspace_files =
        files.iter().filter(|file| !file.text.lines().any(|line| line == "[workspace]"));
    workspace_files
        .filter_map(|file| file.path.strip_suffix("/Cargo.toml"))
        .filter(|directory| !map.text.contains(&format!("`{directory}`")))
        .map(|directory| format!("docs/ARCHITECTURE.md does not list `{directory}`"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::{assert_no_failures, file, tracked_files};

    #[test]
    fn committed_files_contain_no_banned_words() {
        assert_no_failures(&check(&tracked_files().unwrap()));
    }

    #[test]
    fn machine_specific_path_is_banned_only_at_path_start() {
        for directory in DIRECTORIES {
            assert!(banned_word(&format!("cd {directory}anna"), false).is_some(), "{directory}");
            assert!(
                banned_word(&format!("cd $PREFIX{directory}anna"), false).is_none(),
                "{directory}"
            );
            assert!(
                banned_word(&format!("cd /srv{directory}anna"), false).is_none(),
                "{directory}"
            );
        }
    }

    #[test]
    fn deferred_work_marker_matches_only_whole_words() {
        let word = WORK_MARKERS[0];
        assert!(banned_word(&format!("// {word}: later"), false).is_some());
        assert!(banned_word(&format!("context.{word}()"), false).is_none());
        assert!(banned_word(&format!("{word}S"), false).is_none());
    }

    #[test]
    fn placeholder_macro_is_banned_only_in_rust() {
        let line = format!("    {}\"later\")", MACROS[0]);
        assert!(banned_word(&line, true).is_some());
        assert!(banned_word(&line, false).is_none());
    }

    #[test]
    fn crate_missing_from_code_map_is_reported() {
        let map = file("docs/ARCHITECTURE.md", "| `crates/known` |");
        let standalone = file("compat-tests/client/Cargo.toml", "[package]\n\n[workspace]\n");
        let files = [
            map,
            file("crates/known/Cargo.toml", ""),
            file("crates/new/Cargo.toml", ""),
            standalone,
        ];
        assert_eq!(crates_missing_in_code_map(&files).len(), 1);
    }
}
