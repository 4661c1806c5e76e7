//! Maintains `docs/fuzz.tsv`, which records each target's total input count and the coverage of its latest run.

use std::collections::BTreeMap;

use super::coverage::Coverage;

const FILE: &str = "docs/fuzz.tsv";
const HEADER: &str = "target\tinputs\tregions of code\treached, %\n";

/// The result of one run of a target.
pub(super) struct Row {
    pub(super) name: String,
    pub(super) inputs: u64,
    pub(super) coverage: Coverage,
}

/// Prints a result, and adds it to the file.
pub(super) fn add(row: Row) -> Result<(), String> {
    let Row { name, inputs, coverage: Coverage { regions, reached } } = &row;
    println!("{name}: {inputs} inputs covered {reached} of {regions} regions");
    let path = crate::root().join(FILE);
    let old_text = std::fs::read_to_string(&path).map_err(|error| format!("{FILE}: {error}"))?;
    std::fs::write(path, add_row(&old_text, &row)).map_err(|error| format!("{FILE}: {error}"))
}

fn add_row(old_text: &str, row: &Row) -> String {
    let mut rows: BTreeMap<&str, &str> =
        old_text.lines().skip(1).filter_map(|line| line.split_once('\t')).collect();
    let earlier = rows.get(&*row.name).and_then(|cells| cells.split('\t').next()?.parse().ok());
    let inputs = row.inputs + earlier.unwrap_or(0);
    let Coverage { regions, reached } = row.coverage;
    let cells = format!("{inputs}\t{regions}\t{}", 100 * reached / regions.max(1));
    rows.insert(&row.name, &cells);
    rows.iter().fold(HEADER.to_owned(), |text, (name, cells)| text + name + "\t" + cells + "\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_sums_inputs_and_keeps_latest_coverage() {
        let row = |name: &str, reached| Row {
            name: name.to_owned(),
            inputs: 7,
            coverage: Coverage { regions: 200, reached },
        };
        let text =
            add_row(&add_row(&add_row(HEADER, &row("b", 10)), &row("a", 20)), &row("b", 199));
        assert_eq!(text, format!("{HEADER}a\t7\t200\t10\nb\t14\t200\t99\n"));
    }
}
