//! `cargo xtask compat`: generates the tables of `docs/COMPAT.md` from `docs/compat.tsv`.
//!
//! ```text
//! docs/compat.tsv ──> tables ──write──> docs/COMPAT.md, between the markers of each table
//!                       │
//!                       └──check (tidy)──> the listed tests exist and mention the names in their row
//!                                          every call, route, flag, gate and metric in the sources has a row
//!                                          the document is up to date
//! ```
//! Each row gives the state of an etcd feature in etched and the tests that cover it. The document omits rows whose
//! state is a plain `yes` or `as in etcd`, flags without effect, and the table `rare`. To change a row, edit
//! `docs/compat.tsv` and run the command. The text outside the markers is not generated.

mod evidence;
mod known;
mod table;

pub(crate) use evidence::has_test;

use crate::files::{TextFile, tracked_files};
use evidence::Tests;
use table::Table;

const DATA: &str = "docs/compat.tsv";
const DOCUMENT: &str = "docs/COMPAT.md";

/// Writes the tables into the document.
pub(crate) fn run() -> Result<(), String> {
    let files = tracked_files()?;
    let tables = tables(&files)?;
    let document = text_of(&files, DOCUMENT)?;
    let path = crate::root().join(DOCUMENT);
    std::fs::write(&path, render(document, &tables)?)
        .map_err(|error| format!("{DOCUMENT}: {error}"))?;
    let failures = failures(&files, &tables);
    if failures.is_empty() { Ok(()) } else { Err(failures.join("\n")) }
}

/// Reports invalid rows and an outdated document, for tidy.
pub(crate) fn check(files: &[TextFile]) -> Vec<String> {
    let tables = match tables(files) {
        Ok(tables) => tables,
        Err(error) => return vec![error],
    };
    let mut all = failures(files, &tables);
    match text_of(files, DOCUMENT).and_then(|document| Ok((document, render(document, &tables)?))) {
        Ok((document, rendered)) if document == rendered => {}
        Ok(_) => all.push(format!("{DOCUMENT} is out of date: run `cargo xtask compat`")),
        Err(error) => all.push(error),
    }
    all
}

fn failures(files: &[TextFile], tables: &[Table]) -> Vec<String> {
    let tests = Tests::from_files(files);
    let mut all = Vec::new();
    for table in tables {
        for row in &table.rows {
            let location = format!("{DATA}: {}: {}", table.name, row.cells[0]);
            all.extend(
                tests
                    .check_row(table, row)
                    .into_iter()
                    .map(|problem| format!("{location}: {problem}")),
            );
        }
    }
    all.extend(known::without_row(files, tables));
    all
}

fn tables(files: &[TextFile]) -> Result<Vec<Table>, String> {
    table::parse(text_of(files, DATA)?).map_err(|error| format!("{DATA}: {error}"))
}

fn text_of<'a>(files: &'a [TextFile], path: &str) -> Result<&'a str, String> {
    let file = files.iter().find(|file| file.path == path);
    file.map(|file| file.text.as_str()).ok_or_else(|| format!("{path} does not exist"))
}

/// Returns the document with each table inserted between its markers. A table with no rows to show needs no markers.
fn render(document: &str, tables: &[Table]) -> Result<String, String> {
    tables.iter().try_fold(document.to_owned(), |text, table| {
        let markdown = table.markdown();
        if markdown.is_empty() && !text.contains(&start_marker(&table.name)) {
            return Ok(text);
        }
        replace_table(&text, &table.name, &markdown).map_err(|error| format!("{DOCUMENT}: {error}"))
    })
}

fn start_marker(name: &str) -> String {
    format!("<!-- table {name} -->\n")
}

/// Replaces the text between the markers of the table `name`.
pub(crate) fn replace_table(document: &str, name: &str, table: &str) -> Result<String, String> {
    let begin = start_marker(name);
    let end = "<!-- end of table -->";
    let (before, rest) =
        document.split_once(&begin).ok_or_else(|| format!("the marker {begin:?} is missing"))?;
    let (_, after) =
        rest.split_once(end).ok_or_else(|| format!("the table {name} has no end marker"))?;
    Ok(format!("{before}{begin}{table}{end}{after}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::file;

    const DATA_TEXT: &str = "[calls] service | call | state | shown by\nKV\tRange, Put\tyes\tTestKv\nKV\tTxn\tpart 5\t\n";

    fn document(tables: &str) -> String {
        format!("before\n<!-- table calls -->\n{tables}<!-- end of table -->\nafter\n")
    }

    #[test]
    fn compat_document_matches_table_data() {
        crate::files::assert_no_failures(&check(&tracked_files().unwrap()));
    }

    #[test]
    fn render_replaces_only_text_between_markers() {
        let tables = table::parse(DATA_TEXT).unwrap();
        let written = render(&document("old\n"), &tables).unwrap();
        let table = "| service | call | state |\n| --- | --- | --- |\n| KV | Txn | part 5 |\n";
        assert_eq!(written, document(table));
        assert_eq!(render(&written, &tables), Ok(written));
        assert!(render("no marks", &tables).is_err());
    }

    #[test]
    fn plain_rows_are_omitted_and_rows_with_the_same_note_are_merged() {
        let data = "[flags] group | flags | state | shown by\n\
                    G\ta\tno\t\nG\tb\tyes\t\nG\tc\tas in etcd\t\nG\td\tyes: note\t\nG\te\tno\t\n";
        let markdown = table::parse(data).unwrap()[0].markdown();
        assert!(markdown.ends_with("--- |\n| G | a, e | no |\n| G | d | yes: note |\n"));
    }

    #[test]
    fn metric_names_are_omitted() {
        let data = "[metrics] group | metrics | state | shown by\nG\ta, b\tno\t\n";
        let markdown = table::parse(data).unwrap()[0].markdown();
        assert_eq!(markdown, "| group | state |\n| --- | --- |\n| G | no |\n");
    }

    #[test]
    fn rare_cases_and_flags_without_effect_are_omitted() {
        let data = "[flags] group | flags | state | shown by\nG\ta\tno effect: unused\t\n\
                    [rare] area | how etched differs | shown by\nTLS\tIt differs.\t\n";
        assert_eq!(render("no markers", &table::parse(data).unwrap()).unwrap(), "no markers");
    }

    #[test]
    fn table_of_plain_rows_needs_no_markers_and_clears_stale_rows() {
        let tables = table::parse(&DATA_TEXT.replace("part 5", "yes")).unwrap();
        assert_eq!(render("no markers", &tables).unwrap(), "no markers");
        assert_eq!(render(&document("old\n"), &tables).unwrap(), document(""));
    }

    #[test]
    fn supported_row_requires_existing_test_that_mentions_it() {
        let go = |body: &str| {
            file(
                "compat-tests/api/kv_test.go",
                &format!("func TestKv(t *testing.T) {{\n{body}\n}}\n"),
            )
        };
        let tables = table::parse(DATA_TEXT).unwrap();
        let problems = |files: &[TextFile]| {
            let tests = Tests::from_files(files);
            tests.check_row(&tables[0], &tables[0].rows[0])
        };
        assert_eq!(problems(&[go("c.KV.Range; c.KV.Put")]), Vec::<String>::new());
        assert_eq!(problems(&[go("c.KV.Range")]), ["none of the listed tests mentions Put"]);
        assert_eq!(problems(&[]).len(), 3, "the test is missing, so neither name is mentioned");
        let without = table::parse(&DATA_TEXT.replace("TestKv", "")).unwrap();
        let reported = Tests::from_files(&[]).check_row(&without[0], &without[0].rows[0]);
        assert_eq!(reported, ["the state is yes, but no test is listed"]);
    }
}
