//! Decides whether a test may be skipped. `xtask/skips.txt` names those that may, each with a condition and a reason.

use std::process::Command;

const LIST: &str = include_str!("../../skips.txt");

/// The name of the test that this line of a runner reports as skipped.
pub(super) fn reported(line: &str) -> Option<&str> {
    let line = line.trim_start();
    if let Some(name) = line.strip_prefix("test ") {
        return name.split_once(" ... ignored").map(|(name, _)| name);
    }
    let name = line.strip_prefix("--- SKIP: ").or_else(|| line.strip_prefix("SKIP "))?;
    // Go's time, or a reason, may follow.
    [" (", ": "].iter().fold(name, |name, end| name.split(end).next().unwrap_or(name)).into()
}

/// Whether this machine may skip this test of this stage.
pub(super) fn is_allowed(stage: &str, test: &str) -> bool {
    allows(LIST, stage, test, is_missing)
}

fn allows(list: &str, stage: &str, test: &str, is_missing: impl Fn(&str) -> bool) -> bool {
    rows(list).any(|[of_stage, pattern, when, _]| {
        of_stage == stage
            && matches(pattern, test)
            && (when == "always" || when.strip_prefix("without ").is_some_and(&is_missing))
    })
}

fn rows(list: &str) -> impl Iterator<Item = [&str; 4]> {
    list.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).map(|line| {
        let columns: Vec<&str> = line.split('|').map(str::trim).collect();
        columns.try_into().expect("a test checks that each row of skips.txt has four columns")
    })
}

/// `*` in a pattern stands for any text.
fn matches(pattern: &str, name: &str) -> bool {
    let Some((start, rest)) = pattern.split_once('*') else { return pattern == name };
    name.strip_prefix(start).is_some_and(|name| {
        (0..=name.len()).filter_map(|at| name.get(at..)).any(|end| matches(rest, end))
    })
}

/// `what` is `root`, a variable as `$NAME`, or a program.
fn is_missing(what: &str) -> bool {
    let probe = match what {
        "root" => "[ $(id -u) = 0 ]".to_owned(),
        variable if variable.starts_with('$') => format!("[ -n \"{variable}\" ]"),
        program => format!("command -v {program}"),
    };
    !Command::new("sh").args(["-c", &probe]).output().is_ok_and(|output| output.status.success())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_row_has_a_stage_a_condition_and_a_reason() {
        for [stage, _, when, reason] in rows(LIST) {
            assert!(super::super::STAGES.iter().any(|known| known.name == stage), "{stage}");
            assert!(when == "always" || when.starts_with("without "), "{when}");
            assert!(!reason.is_empty());
        }
    }

    #[test]
    fn the_name_is_read_from_each_runner() {
        for (line, name) in [
            ("SKIP TestA/b", Some("TestA/b")),
            ("    --- SKIP: TestA/b (0.00s)", Some("TestA/b")),
            ("SKIP deb for amd64: rpm is missing (here)", Some("deb for amd64")),
            ("test a::b ... ignored, slow", Some("a::b")),
            ("test a::b ... ok", None),
            ("--- PASS: TestSKIP (0.00s)", None),
        ] {
            assert_eq!(reported(line), name, "{line}");
        }
    }

    #[test]
    fn a_skip_is_allowed_only_in_its_stage_and_while_the_tool_is_missing() {
        let list = "compat | TestLong | always | why\nkube | Test*Chart* | without helm | why";
        assert!(allows(list, "compat", "TestLong", |_| false));
        assert!(!allows(list, "compat", "TestLonger", |_| true));
        assert!(!allows(list, "kube", "TestLong", |_| true));
        assert!(allows(list, "kube", "TestTheChartRuns", |tool| tool == "helm"));
        assert!(!allows(list, "kube", "TestTheChartRuns", |_| false));
    }

    #[test]
    fn programs_and_variables_are_looked_for() {
        assert_eq!(
            ["sh", "$PATH", "no-such-program", "$NO_SUCH_VARIABLE"].map(is_missing),
            [false, false, true, true]
        );
    }
}
