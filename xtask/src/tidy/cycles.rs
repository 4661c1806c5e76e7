//! Detects import cycles between the modules of a crate. A reader must know every module in a cycle to understand any
//! one of them.
//!
//! A module may import its parents, because a submodule is part of its parent modules. Tests may import anything. The
//! modules of `crates/member` must also respect layers.

use std::collections::{BTreeMap, BTreeSet};

use crate::files::TextFile;

/// The layers of `crates/member/src`, lowest first. A module may import only from its own layer or a lower one. The
/// longest matching path determines a module's layer.
const MEMBER_LAYERS: [&str; 4] = [
    "state raft::interface peers::links store::database leases::table repair::evidence repair::protocol watch \
     lifecycle network_thread spans auth cluster::older_etcd_members cluster::older_etcd_releases \
     cluster::own_version cluster::report",
    "raft apply peers store::flush watch::catch_up cluster::publish auth::root_user",
    "cluster leases store",
    "corruption repair start",
];

/// Maps each module path in a crate, such as `watch::hub`, to its source. The crate root has an empty path.
type Modules<'f> = BTreeMap<String, &'f str>;

/// Reports import cycles, and violations of the member's layers.
pub(super) fn check(files: &[TextFile]) -> Vec<String> {
    let mut crates: BTreeMap<&str, Modules<'_>> = BTreeMap::new();
    for file in files.iter().filter(|file| file.is_rust() && !file.is_test()) {
        if let Some((directory, module)) = module_of(&file.path) {
            crates.entry(directory).or_default().insert(module, without_tests(&file.text));
        }
    }
    let mut failures: Vec<String> = crates
        .iter_mut()
        .filter_map(|(directory, modules)| report_cycles(directory, modules))
        .collect();
    failures.extend(crates.get("crates/member").into_iter().flat_map(upward_imports));
    failures
}

/// Reports modules that are in no layer, or that import from a higher layer.
fn upward_imports(modules: &Modules<'_>) -> Vec<String> {
    let mut failures = Vec::new();
    for module in modules.keys().filter(|module| !module.is_empty()) {
        if layer(module).is_none() {
            failures.push(format!("crates/member: {module} is in no layer"));
        }
        let higher =
            imports(module, modules).into_iter().filter(|import| layer(import) > layer(module));
        failures.extend(
            higher.map(|import| {
                format!("crates/member: {module} imports {import} from a higher layer")
            }),
        );
    }
    failures
}

fn layer(module: &str) -> Option<usize> {
    let layers = MEMBER_LAYERS.iter().enumerate();
    let paths = layers.flat_map(|(layer, paths)| paths.split(' ').map(move |path| (layer, path)));
    let matching = paths.filter(|(_, path)| is_within(module, path));
    matching.max_by_key(|(_, path)| path.len()).map(|(layer, _)| layer)
}

fn report_cycles(directory: &str, modules: &mut Modules<'_>) -> Option<String> {
    let cycles = cycles(modules);
    let lists: Vec<String> = cycles.iter().map(|cycle| cycle.join(", ")).collect();
    (!lists.is_empty())
        .then(|| format!("{directory}: modules import each other: {}", lists.join("; ")))
}

/// Returns the crate directory and module path of a source file under `crates` or `xtask`.
fn module_of(path: &str) -> Option<(&str, String)> {
    let (directory, file) = path.split_once("/src/")?;
    if !directory.starts_with("crates/") && directory != "xtask" {
        return None;
    }
    let module = file.strip_suffix(".rs")?;
    let module = module.strip_suffix("/mod").unwrap_or(module);
    let root = ["lib", "main", "mod"].contains(&module);
    (!module.starts_with("bin/"))
        .then(|| (directory, if root { String::new() } else { module.replace('/', "::") }))
}

fn without_tests(text: &str) -> &str {
    text.split("\n#[cfg(test)]\nmod tests {").next().unwrap_or_default()
}

/// Returns the groups of modules that form import cycles.
fn cycles(modules: &mut Modules<'_>) -> Vec<Vec<String>> {
    let test_only: Vec<String> =
        modules.iter().flat_map(|(path, text)| test_modules(path, text)).collect();
    modules.retain(|path, _| !test_only.iter().any(|test| is_within(path, test)));
    let reached: BTreeMap<&str, BTreeSet<String>> =
        modules.keys().map(|path| (path.as_str(), transitive_imports(path, modules))).collect();
    let cycle = |(path, reached_from): (&&str, &BTreeSet<String>)| {
        let imports_back = |other: &&String| reached[other.as_str()].contains(*path);
        reached_from.iter().filter(imports_back).cloned().collect::<Vec<_>>()
    };
    let cycles: BTreeSet<Vec<String>> = reached.iter().map(cycle).collect();
    cycles.into_iter().filter(|cycle| !cycle.is_empty()).collect()
}

/// Returns the test-only modules that `text` declares.
fn test_modules(path: &str, text: &str) -> Vec<String> {
    let lines: Vec<&str> = text.lines().collect();
    let declared = lines.windows(2).filter_map(|pair| {
        let module = pair[1].strip_suffix(';')?.rsplit_once("mod ")?.1;
        (pair[0].starts_with("#[cfg(") && pair[0].contains("test"))
            .then(|| child_path(path, module))
    });
    declared.collect()
}

/// Returns all modules that a module imports, directly or transitively.
fn transitive_imports(path: &str, modules: &Modules<'_>) -> BTreeSet<String> {
    let mut reached = BTreeSet::new();
    let mut next = vec![path.to_owned()];
    while let Some(module) = next.pop() {
        for import in imports(&module, modules) {
            if reached.insert(import.clone()) {
                next.push(import);
            }
        }
    }
    reached
}

/// Returns the direct imports of a module, excluding its parents.
fn imports(module: &str, modules: &Modules<'_>) -> BTreeSet<String> {
    let code = modules[module].lines().filter(|line| !line.trim_start().starts_with("//"));
    let code = code.collect::<Vec<_>>().join("\n");
    let targets = paths(&code).into_iter().filter_map(|path| target(&path, module, modules));
    targets.filter(|target| !is_within(module, target)).collect()
}

/// Resolves `path`, as written in `module`, to the module that contains the item.
fn target(path: &str, module: &str, modules: &Modules<'_>) -> Option<String> {
    let mut segments = path.split("::").peekable();
    let mut target = match segments.peek()? {
        &"crate" => String::new(),
        &"super" | &"self" => module.to_owned(),
        segment => modules.contains_key(&child_path(module, segment)).then(|| module.to_owned())?,
    };
    for segment in segments {
        match segment {
            "crate" | "self" => {}
            "super" => {
                target = target.rsplit_once("::").map_or("", |(parent, _)| parent).to_owned()
            }
            segment if modules.contains_key(&child_path(&target, segment)) => {
                target = child_path(&target, segment)
            }
            _ => break,
        }
    }
    Some(target)
}

/// Returns all paths in a source file, with `{...}` groups expanded.
fn paths(code: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut rest = code;
    while let Some(index) = rest.find("::") {
        let start = rest[..index].trim_end_matches(is_identifier_char).len();
        rest = expand_paths(&rest[start..index], &rest[index + 2..], &mut found);
    }
    found
}

/// Adds the paths that start with `path` and continue in `rest`. Returns the remaining text.
fn expand_paths<'c>(path: &str, rest: &'c str, found: &mut Vec<String>) -> &'c str {
    let Some(mut group) = rest.strip_prefix('{') else {
        let length = rest.find(|c| !is_identifier_char(c)).unwrap_or(rest.len());
        let (segment, rest) = rest.split_at(length);
        let path = format!("{path}::{segment}");
        if let Some(more) = rest.strip_prefix("::") {
            return expand_paths(&path, more, found);
        }
        found.push(path);
        return rest;
    };
    loop {
        group = group.trim_start_matches(|c| !is_identifier_char(c) && c != '}');
        match group.strip_prefix('}') {
            Some(rest) => return rest,
            None if group.is_empty() => return group,
            None => group = expand_paths(path, group, found),
        }
    }
}

fn is_identifier_char(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

fn child_path(module: &str, segment: &str) -> String {
    if module.is_empty() { segment.to_owned() } else { format!("{module}::{segment}") }
}

/// Whether `module` is `parent` or one of its descendants.
fn is_within(module: &str, parent: &str) -> bool {
    let rest = module.strip_prefix(parent);
    parent.is_empty() || rest.is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::{assert_no_failures, file, tracked_files};

    #[test]
    fn workspace_has_no_module_import_cycles() {
        assert_no_failures(&check(&tracked_files().unwrap()));
    }

    fn failures(files: &[(&str, &str)]) -> Vec<String> {
        let source_file =
            |(path, text): &(&str, &str)| file(&format!("crates/new/src/{path}"), text);
        check(&files.iter().map(source_file).collect::<Vec<_>>())
    }

    #[test]
    fn import_cycle_is_detected_in_any_import_syntax() {
        for import in [
            "use crate::folder::{Other, c::Last};",
            "use super::folder::c::Last;",
            "fn a() -> crate::folder::c::Last {}",
            "use crate::{b::X, folder::{c}};",
        ] {
            let cycle = [
                ("lib.rs", "mod a;\nmod b;\nmod folder;"),
                ("a.rs", import),
                ("b.rs", ""),
                ("folder/mod.rs", "mod c;"),
                ("folder/c.rs", "use crate::a::{self, First};"),
            ];
            let failures = failures(&cycle);
            assert_eq!(failures.len(), 1, "{import}");
            assert!(failures[0].ends_with("each other: a, folder::c"), "{failures:?}");
        }
    }

    #[test]
    fn cycles_in_xtask_are_reported() {
        let files = [
            file("xtask/src/a.rs", "use crate::b::B;"),
            file("xtask/src/b.rs", "use crate::a::A;"),
        ];
        assert_eq!(check(&files), ["xtask: modules import each other: a, b"]);
    }

    #[test]
    fn member_crate_layers_may_import_only_lower_layers() {
        let files = [
            ("state/a.rs", "use crate::repair::b::B;"),
            ("state/mod.rs", "mod a;"),
            ("repair/mod.rs", "mod b;"),
            ("repair/b.rs", ""),
            ("repair/c.rs", "use crate::state::a::A;"),
            ("d.rs", ""),
        ];
        let failures =
            check(&files.map(|(path, text)| file(&format!("crates/member/src/{path}"), text)));
        assert_eq!(
            failures,
            [
                "crates/member: d is in no layer",
                "crates/member: state::a imports repair::b from a higher layer"
            ]
        );
    }

    #[test]
    fn parent_imports_tests_and_comments_do_not_form_cycles() {
        let one_way = [
            ("lib.rs", "mod a;\nmod b;\n#[cfg(test)]\nmod steps;\nuse a::First;"),
            ("a.rs", "mod part;\nuse crate::b::B;\nuse part::Part;"),
            ("a/part.rs", "use super::First;\nuse crate::limit;"),
            (
                "b.rs",
                "//! See [`crate::a::First`].\n\n#[cfg(test)]\nmod tests {\n    use crate::a;\n}",
            ),
            ("steps.rs", "use crate::a::First;"),
        ];
        assert_no_failures(&failures(&one_way));
    }
}
