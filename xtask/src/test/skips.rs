//! Detects skipped tests, and decides whether each skip is allowed.
//!
//! A skipped test must name its missing prerequisite as `[needs CAPABILITY]`. Any other skip is a failure.

use std::collections::VecDeque;

/// The capabilities that only `cargo xtask test all` builds.
const EXTRA_BUILDS: [&str; 3] = ["etcd-3.8", "kubernetes-1.37", "$ETCHED_OLD_BIN"];

/// A test that did not run.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Skip {
    pub(super) test: String,
    pub(super) capability: Option<String>,
}

/// Finds the skipped tests in the output of a runner.
#[derive(Default)]
pub(super) struct Skips {
    /// Recent skip reasons. `go test` prints the reason before the test's name.
    reasons: VecDeque<String>,
}

impl Skips {
    pub(super) fn line(&mut self, line: &str) -> Option<Skip> {
        let needs = line.split_once("[needs ").and_then(|(_, rest)| rest.split_once(']'));
        let capability = needs.map(|(capability, _)| capability.to_owned());
        let Some(test) = skipped_test(line) else {
            self.reasons.extend(capability);
            return None;
        };
        let capability = capability.or_else(|| self.reasons.pop_front());
        Some(Skip { test: test.to_owned(), capability })
    }
}

/// Returns the test's name if the line reports a skipped test.
fn skipped_test(line: &str) -> Option<&str> {
    let line = line.trim_start();
    if let Some(name) = line.strip_prefix("test ") {
        return name.split_once(" ... ignored").map(|(name, _)| name);
    }
    let name = line.strip_prefix("--- SKIP: ").or_else(|| line.strip_prefix("SKIP "))?;
    // The name may be followed by Go's elapsed time, or by a reason.
    [" (", ": "].iter().fold(name, |name, end| name.split(end).next().unwrap_or(name)).into()
}

/// The capabilities that may be missing. An environment variable that enables a long run may always be missing.
#[derive(Clone, Copy)]
pub(super) struct Allowed {
    /// Whether root access, namespaces and external programs may be missing.
    pub(super) missing_prerequisites: bool,
    /// Whether the capabilities that only `cargo xtask test all` builds may be missing.
    pub(super) missing_extra_builds: bool,
}

impl Allowed {
    /// Returns an error message if this skip is not allowed.
    pub(super) fn violation(self, Skip { test, capability }: &Skip) -> Option<String> {
        let Some(capability) = capability.as_deref() else {
            return Some(format!("{test} was skipped, without naming a missing capability"));
        };
        let is_allowed = if EXTRA_BUILDS.contains(&capability) {
            self.missing_extra_builds
        } else {
            self.missing_prerequisites || capability.starts_with('$')
        };
        (!is_allowed).then(|| format!("{test} was skipped, but this run requires {capability}"))
    }
}

/// Returns advice on how to obtain a capability.
pub(super) fn advice(capability: &str) -> &'static str {
    match capability {
        _ if EXTRA_BUILDS.contains(&capability) => "`cargo xtask test all` builds it",
        _ if capability.starts_with('$') => "set this variable to run the long tests",
        "kube-apiserver" => "install micromamba, which downloads it",
        "root" => "run as root, with permission to mount file systems",
        "namespaces" => "allow user namespaces, or run as root",
        _ => "install it",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn skip(test: &str, capability: Option<&str>) -> Skip {
        Skip { test: test.to_owned(), capability: capability.map(str::to_owned) }
    }

    #[test]
    fn skip_name_and_capability_are_parsed_for_all_runners() {
        let mut skips = Skips::default();
        for (line, found) in [
            ("SKIP TestA/b: [needs root]", Some(skip("TestA/b", Some("root")))),
            ("    a_test.go:7: [needs nft]", None),
            ("    --- SKIP: TestA/b (0.00s)", Some(skip("TestA/b", Some("nft")))),
            ("--- SKIP: TestB (0.00s)", Some(skip("TestB", None))),
            ("SKIP deb for amd64: no system (here)", Some(skip("deb for amd64", None))),
            ("test a::b ... ignored, slow", Some(skip("a::b", None))),
            ("test a::b ... ok", None),
            ("--- PASS: TestSKIP (0.00s)", None),
        ] {
            assert_eq!(skips.line(line), found, "{line}");
        }
    }

    #[test]
    fn skip_is_allowed_by_capability_kind() {
        let allowed = |missing_prerequisites, missing_extra_builds| {
            [None, Some("root"), Some("etcd-3.8"), Some("$LONG")].map(|need| {
                Allowed { missing_prerequisites, missing_extra_builds }
                    .violation(&skip("a", need))
                    .is_none()
            })
        };
        assert_eq!(allowed(true, true), [false, true, true, true]);
        assert_eq!(allowed(false, true), [false, false, true, true]);
        assert_eq!(allowed(false, false), [false, false, false, true]);
    }
}
