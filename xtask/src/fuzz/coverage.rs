//! How much code the inputs of a target have reached.
//!
//! The code of a target is each function that it has entered, except those of tests. The compiler divides a function into
//! regions, which always run as a whole.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use super::output;

/// The code of one target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Coverage {
    pub(super) regions: usize,
    pub(super) reached: usize,
}

/// Reads the counters that a test program has left in a directory. Lists the regions that were not reached in the file
/// `not-reached` there.
pub(super) fn measure(program: &Path, directory: &Path, llvm: &Path) -> Result<Coverage, String> {
    let profile = directory.join("profile");
    let mut merge = Command::new(llvm.join("bin/llvm-profdata"));
    output(merge.arg("merge").arg(directory.join("counters")).arg("--output").arg(&profile))?;
    let mut export = Command::new(llvm.join("bin/llvm-cov"));
    export.args(["export", "--skip-expansions", "--instr-profile"]).arg(profile).arg(program);
    let export = serde_json::from_str(&output(&mut export)?).map_err(|error| error.to_string())?;
    let regions = regions(&export);
    let missed = regions.iter().filter(|(_, is_reached)| !**is_reached);
    let missed: Vec<_> =
        missed.map(|((file, line, column), _)| format!("{file}:{line}:{column}\n")).collect();
    let written = std::fs::write(directory.join("not-reached"), missed.concat());
    written.map_err(|error| format!("{}: {error}", directory.display()))?;
    Ok(Coverage { regions: regions.len(), reached: regions.len() - missed.len() })
}

/// Whether each region was reached, by its file, line and column. A generic function is listed once for each use.
fn regions(export: &Value) -> BTreeMap<(&str, u64, u64), bool> {
    fn list(value: &Value) -> &[Value] {
        value.as_array().map_or(&[], Vec::as_slice)
    }
    let number = |value: &Value| value.as_u64().unwrap_or_default();
    let mut regions = BTreeMap::new();
    for function in list(&export["data"][0]["functions"]) {
        let name = function["name"].as_str().unwrap_or_default();
        let file = function["filenames"][0].as_str().unwrap_or_default();
        let file = file.rfind("crates/").map_or("", |at| &file[at..]);
        let is_test = [name, file].iter().any(|text| text.contains("tests"));
        if number(&function["count"]) > 0 && !file.is_empty() && !is_test {
            for region in list(&function["regions"]) {
                let place = (file, number(&region[0]), number(&region[1]));
                *regions.entry(place).or_default() |= number(&region[4]) > 0;
            }
        }
    }
    regions
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_region_of_the_functions_that_were_entered_counts_once_and_tests_do_not() {
        let function = |name: &str, file: &str, counts: [u64; 3]| {
            let regions: Vec<_> = (1..).zip(counts).map(|(line, n)| [line, 5, 9, 9, n]).collect();
            json!({"name": name, "filenames": [file], "count": counts[0], "regions": regions})
        };
        let functions = [
            function("decode<u8>", "/x/crates/a/src/a.rs", [3, 0, 0]),
            function("decode<u16>", "/x/crates/a/src/a.rs", [1, 1, 0]),
            function("encode", "/x/crates/a/src/b.rs", [0, 0, 0]),
            function("5tests6fuzzed", "/x/crates/a/src/c.rs", [1, 1, 1]),
        ];
        let export = json!({"data": [{"functions": functions}]});
        let at = |line| ("crates/a/src/a.rs", line, 5);
        assert_eq!(regions(&export), [(at(1), true), (at(2), true), (at(3), false)].into());
    }
}
