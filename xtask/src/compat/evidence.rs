//! Indexes the tests, and checks that the tests listed in a row of the compatibility tables support the row's claim.

use std::collections::HashMap;

use super::table::{Row, Table};
use crate::files::TextFile;

/// The tables whose row names must appear in a test's source. Commands are exempt, because tests assemble them from
/// separate words.
const TABLES_WITH_NAMES: [&str; 6] = ["calls", "routes", "endpoints", "flags", "gates", "proxies"];
/// The name prefix for cases from etcd's own test suite.
const SUITE: &str = "common/";

/// Maps each test name to its source text, including the items in the same file that the test refers to.
pub(super) struct Tests(HashMap<String, Vec<String>>);

impl Tests {
    pub(super) fn from_files(files: &[TextFile]) -> Self {
        let mut tests: HashMap<String, Vec<String>> = HashMap::new();
        for file in files {
            let items = items(file);
            for (name, text) in tests_of(file, &items) {
                tests.entry(name).or_default().push(text);
            }
        }
        Self(tests)
    }

    /// Returns the problems with a row.
    pub(super) fn check_row(&self, table: &Table, row: &Row) -> Vec<String> {
        let missing = row.tests.iter().filter(|test| !self.0.contains_key(*test));
        let mut problems: Vec<_> =
            missing.map(|test| format!("the test {test} does not exist")).collect();
        if !table.state(row).starts_with("yes") {
            return problems;
        }
        if row.tests.is_empty() {
            problems.push("the state is yes, but no test is listed".to_owned());
        } else if TABLES_WITH_NAMES.contains(&table.name.as_str()) {
            let texts: Vec<_> =
                row.tests.iter().filter_map(|test| self.0.get(test)).flatten().collect();
            let unmentioned = table.names(row).into_iter();
            // The JSON gateway's tests add the `/v3/` prefix to their paths separately.
            let unmentioned = unmentioned.filter(|name| {
                let name = name.strip_prefix("/v3/").unwrap_or(name);
                !texts.iter().any(|text| mentions(text, name))
            });
            problems.extend(
                unmentioned.map(|name| format!("none of the listed tests mentions {name}")),
            );
        }
        problems
    }
}

/// Whether the file defines a test with this name.
pub(crate) fn has_test(file: &TextFile, name: &str) -> bool {
    items(file).iter().any(|item| item.is_test && item.names[0] == name)
}

/// Returns each test in a file, with its source and the source of the items that it refers to. Items in other files are
/// excluded, because many tests share them.
fn tests_of(file: &TextFile, items: &[Item<'_>]) -> Vec<(String, String)> {
    if file.path == "compat-tests/long/common/cases.txt" {
        let passed = file.text.lines().filter_map(|line| line.strip_prefix("pass "));
        let cases = passed.map(|case| case.split('/').next().unwrap_or_default());
        return cases.map(|case| (format!("{SUITE}{case}"), String::new())).collect();
    }
    let with_referenced_items = |test: &Item<'_>| {
        let is_referenced = |item: &&Item<'_>| {
            !item.is_test && item.names.iter().any(|name| mentions(test.text, name))
        };
        let parts = items.iter().filter(is_referenced).map(|item| item.text);
        let text: Vec<_> = std::iter::once(test.text).chain(parts).collect();
        (test.names[0].to_owned(), text.concat())
    };
    items.iter().filter(|item| item.is_test).map(with_referenced_items).collect()
}

/// A source item, such as a function or constant.
#[derive(Debug, PartialEq)]
struct Item<'a> {
    names: Vec<&'a str>,
    is_test: bool,
    text: &'a str,
}

/// Splits a file into items. An item ends where another begins at the same or a lower indentation, which is accurate
/// enough for formatted code.
fn items(file: &TextFile) -> Vec<Item<'_>> {
    let language = match file.path.rsplit('.').next() {
        Some("go") if file.path.ends_with("_test.go") => Language::Go,
        Some("py") => Language::Python,
        _ if file.is_rust() => Language::Rust,
        _ => return Vec::new(),
    };
    let mut found: Vec<Item<'_>> = Vec::new();
    let mut open: Option<(usize, usize)> = None;
    let mut has_test_attribute: bool = false;
    let mut offset = 0;
    for line in file.text.split_inclusive('\n') {
        let depth = line.len() - line.trim_start().len();
        let trimmed = line.trim();
        if open.is_none_or(|(_, open_depth)| depth <= open_depth) && language.starts_item(trimmed) {
            if let Some((from, _)) = open.take() {
                found.last_mut().expect("an open item has been pushed").text =
                    &file.text[from..offset];
            }
            let names = language.names(trimmed);
            if !names.is_empty() {
                let is_test = language.is_test(names[0], has_test_attribute);
                found.push(Item { names, is_test, text: "" });
                open = Some((offset, depth));
            }
            has_test_attribute = trimmed == "#[test]"
                || trimmed.starts_with("#[tokio::test")
                || (has_test_attribute && trimmed.starts_with("#["));
        }
        offset += line.len();
    }
    if let (Some((from, _)), Some(last)) = (open, found.last_mut()) {
        last.text = &file.text[from..];
    }
    found
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Language {
    Rust,
    Go,
    Python,
}

impl Language {
    /// Whether the line starts a new item, and so ends the previous one.
    fn starts_item(self, trimmed: &str) -> bool {
        let keywords: &[&str] = match self {
            Self::Rust => &[
                "fn ",
                "pub ",
                "pub(",
                "async fn ",
                "const ",
                "static ",
                "struct ",
                "enum ",
                "impl",
                "mod ",
                "#[",
                "macro_rules!",
                "use ",
                "type ",
                "trait ",
                "///",
            ],
            Self::Go => &["func ", "var ", "const ", "type ", "// "],
            Self::Python => {
                return !trimmed.is_empty() && !trimmed.starts_with([')', ']', '}', '#']);
            }
        };
        keywords.iter().any(|word| trimmed.starts_with(word))
    }

    /// Returns the names that the line declares. A Go `var (...)` block yields none, because its names are on later
    /// lines.
    fn names(self, trimmed: &str) -> Vec<&str> {
        let keywords: &[&str] = match self {
            Self::Rust => &["fn ", "const ", "static ", "macro_rules! "],
            Self::Go => &["func ", "var ", "const "],
            Self::Python => &["def "],
        };
        let trimmed = ["pub ", "pub(crate) ", "pub(super) ", "async "]
            .iter()
            .fold(trimmed, |trimmed, word| trimmed.strip_prefix(word).unwrap_or(trimmed));
        let Some(rest) = keywords.iter().find_map(|word| trimmed.strip_prefix(word)) else {
            // A Python assignment, such as a table of test cases.
            let name = trimmed.split_once(" = ").map(|(name, _)| name);
            return name.filter(|_| self == Self::Python).into_iter().collect();
        };
        // In a Go method, the name follows the receiver.
        let rest = rest
            .strip_prefix('(')
            .and_then(|rest| rest.split_once(") "))
            .map_or(rest, |(_, rest)| rest);
        let end = rest.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(rest.len());
        if end == 0 { Vec::new() } else { vec![&rest[..end]] }
    }

    fn is_test(self, name: &str, has_test_attribute: bool) -> bool {
        match self {
            Self::Rust => has_test_attribute,
            Self::Go => name.starts_with("Test"),
            Self::Python => name.starts_with("test_"),
        }
    }
}

/// Whether `name` occurs in the text as a whole word.
fn mentions(text: &str, name: &str) -> bool {
    let part = |c: char| c.is_alphanumeric() || c == '_' || c == '-';
    text.match_indices(name).any(|(offset, _)| {
        let before = text[..offset].chars().next_back();
        let after = text[offset + name.len()..].chars().next();
        // Allow a leading dash, so that flags match.
        !before.is_some_and(|c| part(c) && c != '-') && !after.is_some_and(part)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::file;

    fn names(path: &str, text: &str) -> Vec<String> {
        let file = file(path, text);
        tests_of(&file, &items(&file)).into_iter().map(|(name, _)| name).collect()
    }

    #[test]
    fn tests_are_found_in_every_language() {
        let rust = "#[test]\n#[should_panic]\nfn a_b() {}\nfn helper() {}\n#[tokio::test]\nasync fn c() {}\n";
        assert_eq!(names("crates/a/src/lib.rs", rust), ["a_b", "c"]);
        let go = "func TestA(t *testing.T) {\n\tfunc helper() {}\n";
        assert_eq!(names("compat-tests/api/a_test.go", go), ["TestA"]);
        let python = "def test_a(server):\nasync def test_b(server):\ndef helper():\n";
        assert_eq!(names("compat-tests/python/test_a.py", python), ["test_a", "test_b"]);
        let suite = "pass TestA/JWT\nskip TestB\n";
        assert_eq!(names("compat-tests/long/common/cases.txt", suite), ["common/TestA"]);
    }

    #[test]
    fn test_text_includes_referenced_items_but_not_other_tests() {
        for (path, text) in [
            (
                "crates/a/src/lib.rs",
                "mod tests {\n    const TABLE: &str = \"in_table\";\n\n    /// Doc.\n    fn help() {\n        in_help();\n    \
                 }\n\n    #[test]\n    fn one() {\n        in_one(TABLE);\n        help();\n    }\n\n    #[test]\n    \
                 fn two() {\n        in_two();\n    }\n}\n",
            ),
            (
                "compat-tests/api/a_test.go",
                "var TABLE = `\nin_table\n`\n\nfunc (c *Case) help() {\n\tin_help()\n}\n\nfunc Testone(t *T) {\n\t\
                 in_one(TABLE)\n\tc.help()\n}\n\nfunc Testtwo(t *T) {\n\tin_two()\n}\n",
            ),
            (
                "compat-tests/python/test_a.py",
                "TABLE = [\n    in_table,\n]\n\ndef help():\n    in_help()\n\n\ndef test_one(\n    server,\n):\n    \
                 in_one(TABLE)\n    help()\n\n\ndef test_two():\n    in_two()\n",
            ),
        ] {
            let file = file(path, text);
            let tests = tests_of(&file, &items(&file));
            let [(_, one), (_, two)] = &tests[..] else { panic!("{tests:?}") };
            let mentioned = |text: &str| {
                ["in_one", "in_table", "in_help", "in_two"].map(|word| mentions(text, word))
            };
            assert_eq!(mentioned(one), [true, true, true, false], "{path}: {one}");
            assert_eq!(mentioned(two), [false, false, false, true], "{path}: {two}");
        }
    }

    #[test]
    fn name_matches_only_as_whole_word() {
        assert!(mentions("\"--cors=a\"", "cors") && mentions("c.KV.Range(", "Range"));
        assert!(
            !mentions("RangeStream", "Range")
                && !mentions("--max-cors", "max")
                && !mentions("xcors", "cors")
        );
    }
}
