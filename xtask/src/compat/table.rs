//! Parses and renders the data file from which the tables in COMPAT.md are generated.
//!
//! ```text
//! [calls] service | call | state | shown by      a table with its columns; the last column names tests
//! KV <tab> Range, Put <tab> yes <tab> TestA TestB  a row; commas separate the names in a cell
//! # ...                                           a comment
//! ```

/// One table.
#[derive(Debug)]
pub(super) struct Table {
    pub(super) name: String,
    columns: Vec<String>,
    pub(super) rows: Vec<Row>,
}

/// One row.
#[derive(Debug)]
pub(super) struct Row {
    /// The cells of all columns except the last.
    pub(super) cells: Vec<String>,
    /// The names of the tests that cover this row.
    pub(super) tests: Vec<String>,
}

impl Table {
    /// Returns the names in a row. They come from the `name` column if there is one, and otherwise from the column
    /// before `state`.
    pub(super) fn names<'a>(&self, row: &'a Row) -> Vec<&'a str> {
        let state = self.columns.iter().position(|column| column == "state").unwrap_or(1);
        let column_index =
            self.columns.iter().position(|column| column == "name").unwrap_or(state - 1);
        let names = row.cells[column_index].split(", ");
        names.map(|name| name.trim().trim_matches('`')).collect()
    }

    /// The state of a row.
    pub(super) fn state<'a>(&self, row: &'a Row) -> &'a str {
        let state = self.columns.iter().position(|column| column == "state");
        state.map_or("", |column_index| row.cells[column_index].as_str())
    }

    /// Renders the table for the document. Returns an empty string if no row differs from etcd.
    ///
    /// Test names and the long lists of metric names are not rendered.
    pub(super) fn markdown(&self) -> String {
        let rows = self.shown_rows();
        if rows.is_empty() {
            return String::new();
        }
        let titles = &self.columns[..self.columns.len() - 1];
        let line = |cells: &[String]| {
            let shown = cells.iter().zip(titles).filter(|(_, title)| *title != "metrics");
            let shown: Vec<_> = shown.map(|(cell, _)| cell.as_str()).collect();
            format!("| {} |\n", shown.join(" | "))
        };
        let mut text = line(titles);
        text.push_str(&line(&vec!["---".to_owned(); titles.len()]));
        text.extend(rows.iter().map(|cells| line(cells)));
        text
    }

    /// Whether the document shows a row. It omits rare cases, and flags without effect, which `docs/FLAGS.md` marks.
    fn is_shown(&self, row: &Row) -> bool {
        let state = self.state(row);
        match self.name.as_str() {
            "rare" => false,
            "flags" if state.starts_with("no effect") => false,
            _ => !matches!(state, "yes" | "as in etcd"),
        }
    }

    /// The rows that differ from etcd or carry a note. Rows with the same group and state are merged.
    fn shown_rows(&self) -> Vec<Vec<String>> {
        let has_groups = self.columns.len() == 4 && self.columns[0] != "name";
        let mut shown: Vec<Vec<String>> = Vec::new();
        for row in self.rows.iter().filter(|row| self.is_shown(row)) {
            let cells = &row.cells;
            let same = |other: &&mut Vec<String>| {
                has_groups && other[0] == cells[0] && other[2] == cells[2]
            };
            match shown.iter_mut().find(same) {
                Some(other) => other[1] = format!("{}, {}", other[1], cells[1]),
                None => shown.push(cells.clone()),
            }
        }
        shown
    }
}

/// Parses the data file into tables.
///
/// # Errors
/// Names the first malformed line.
pub(super) fn parse(text: &str) -> Result<Vec<Table>, String> {
    let mut tables: Vec<Table> = Vec::new();
    for (index, line) in text.lines().enumerate() {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let error = |message: &str| format!("line {}: {message}", index + 1);
        if let Some(header) = line.strip_prefix('[') {
            let (name, columns) =
                header.split_once("] ").ok_or_else(|| error("invalid table header"))?;
            let columns: Vec<_> = columns.split(" | ").map(str::to_owned).collect();
            tables.push(Table { name: name.to_owned(), columns, rows: Vec::new() });
            continue;
        }
        let table = tables.last_mut().ok_or_else(|| error("row before the first table header"))?;
        let mut cells: Vec<_> = line.split('\t').map(str::to_owned).collect();
        if cells.len() != table.columns.len() {
            return Err(error(&format!(
                "found {} cells, expected {}",
                cells.len(),
                table.columns.len()
            )));
        }
        let tests = cells.pop().unwrap_or_default();
        let tests = tests.split_whitespace().map(str::to_owned).collect();
        table.rows.push(Row { cells, tests });
    }
    Ok(tables)
}
