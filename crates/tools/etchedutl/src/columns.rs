//! Aligns rows of text in columns.

/// Pads each cell to the width of its column. The columns at the positions `right_aligned` hold numbers.
pub(crate) fn render(rows: &[Vec<String>], right_aligned: &[usize]) -> String {
    let mut widths = vec![0; rows.iter().map(Vec::len).max().unwrap_or(0)];
    for (column, cell) in rows.iter().flat_map(|row| row.iter().enumerate()) {
        widths[column] = cell.chars().count().max(widths[column]);
    }
    let pad = |(column, cell): (usize, &String)| {
        let spaces = " ".repeat(widths[column] - cell.chars().count());
        if right_aligned.contains(&column) { spaces + cell } else { format!("{cell}{spaces}") }
    };
    let line = |row: &Vec<String>| {
        let cells: Vec<String> = row.iter().enumerate().map(pad).collect();
        cells.join("  ").trim_end().to_owned() + "\n"
    };
    rows.iter().map(line).collect()
}
