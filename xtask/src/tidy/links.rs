//! Finds links and paths in documents that point to an untracked file or a missing heading.

use std::collections::HashSet;

use crate::files::TextFile;

/// Reports broken links and paths. `paths` lists all tracked files, including binary ones.
pub(super) fn check(files: &[TextFile], paths: &[String]) -> Vec<String> {
    let documents = files.iter().filter(|file| file.path.ends_with(".md"));
    documents
        .flat_map(|file| [dead_links(file, files, paths), dead_paths(file, paths)].concat())
        .chain(files.iter().flat_map(|file| dead_mentions(file, files, paths)))
        .collect()
}

/// Reports missing manual pages and headings that a message, an alert or a comment refers to. `released_links.txt`
/// lists the links in released binaries and alerts.
fn dead_mentions(file: &TextFile, files: &[TextFile], paths: &[String]) -> Vec<String> {
    let prefixes = ["crates/", "packaging/", "xtask/src/tidy/released_links.txt"];
    if !prefixes.iter().any(|prefix| file.path.starts_with(prefix)) || !file.text.contains("docs/")
    {
        return Vec::new();
    }
    let words = file.text.split(|c: char| !c.is_ascii_alphanumeric() && !"/._#-".contains(c));
    let links = words.filter(|word| word.starts_with("docs/") && word.contains(".md"));
    let dead = links.map(|link| link.trim_end_matches('.')).filter(|link| {
        let (path, heading) = link.split_once('#').unwrap_or((link, ""));
        !has_target(path, heading, files, paths)
    });
    dead.map(|link| format!("{}: mentions {link}, which does not exist", file.path)).collect()
}

fn has_target(path: &str, heading: &str, files: &[TextFile], paths: &[String]) -> bool {
    let has_heading = |file: &TextFile| file.path == path && anchors(&file.text).contains(heading);
    exists(path, paths) && (heading.is_empty() || files.iter().any(has_heading))
}

/// Reports relative links to a missing file or heading.
fn dead_links(file: &TextFile, files: &[TextFile], paths: &[String]) -> Vec<String> {
    let directory = file.path.rsplit_once('/').map_or("", |(directory, _)| directory);
    let links = file.text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
    let relative = links.filter(|link| !link.contains("://"));
    let dead = relative.filter(|link| {
        let (path, heading) = link.split_once('#').unwrap_or((link, ""));
        let target = if path.is_empty() { file.path.clone() } else { join(directory, path) };
        !has_target(&target, heading, files, paths)
    });
    dead.map(|link| format!("{}: links to {link}, which does not exist", file.path)).collect()
}

/// Returns a document's explicit anchors, and the anchors that GitHub generates for its headings.
fn anchors(text: &str) -> HashSet<String> {
    let mut found = HashSet::new();
    let mut in_code = false;
    for line in text.lines() {
        in_code ^= line.starts_with("```");
        let title = line.trim_start_matches('#');
        if in_code || title.len() == line.len() || !title.starts_with(' ') {
            continue;
        }
        let anchor_chars =
            title.trim().chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
        let name: String = anchor_chars.map(|c| if c == ' ' { '-' } else { c }).collect();
        found.insert(name.to_lowercase());
    }
    let explicit = text.split("<a id=\"").skip(1).filter_map(|rest| rest.split('"').next());
    found.extend(explicit.map(str::to_owned));
    found
}

/// Reports paths in backticks, relative to the workspace root, that git does not track.
fn dead_paths(file: &TextFile, paths: &[String]) -> Vec<String> {
    let roots = ["crates/", "proto/", "xtask/", "compat-tests/", "docs/"];
    let quoted = file.text.split('`').skip(1).step_by(2);
    quoted
        .filter(|path| roots.iter().any(|root| path.starts_with(root)))
        .filter(|path| !path.contains(['*', ' ', '<', '\n']) && !exists(path, paths))
        .map(|path| format!("{}: mentions {path}, which does not exist", file.path))
        .collect()
}

/// Whether the path is a tracked file, or a directory that contains one.
fn exists(path: &str, paths: &[String]) -> bool {
    let inside = format!("{}/", path.trim_end_matches('/'));
    paths.iter().any(|known| known == path || known.starts_with(&inside))
}

fn join(directory: &str, link: &str) -> String {
    let mut parts: Vec<&str> = directory.split('/').filter(|part| !part.is_empty()).collect();
    for part in link.split('/').filter(|part| !part.is_empty()) {
        match part {
            "." => {}
            ".." => {
                parts.pop();
            }
            part => parts.push(part),
        }
    }
    parts.join("/")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::{assert_no_failures, file, tracked_files, tracked_paths};

    #[test]
    fn committed_documents_have_no_dead_links() {
        assert_no_failures(&check(&tracked_files().unwrap(), &tracked_paths().unwrap()));
    }

    #[test]
    fn links_resolve_relative_to_their_document() {
        let files = [
            file("docs/A.md", "[b](../B.md#a-part) [c](decisions/C.md) [d](https://d)"),
            file("B.md", "## A part\n"),
        ];
        assert_eq!(dead_links(&files[0], &files, &paths_of(&files)).len(), 1);
    }

    #[test]
    fn link_to_missing_heading_is_reported() {
        let text = "[here](#one-two) [gone](#three)\n## One: `two`\n```\n# three\n```\n";
        let files = [file("docs/A.md", text)];
        assert_eq!(
            dead_links(&files[0], &files, &paths_of(&files)),
            ["docs/A.md: links to #three, which does not exist"]
        );
    }

    #[test]
    fn missing_path_in_document_is_reported() {
        let text = "`crates/b/src/lib.rs` `crates/b` `crates/c` `crates/*` `put`";
        let paths = ["crates/b/src/lib.rs".to_owned()];
        assert_eq!(
            dead_paths(&file("docs/A.md", text), &paths),
            ["docs/A.md: mentions crates/c, which does not exist"]
        );
    }

    #[test]
    fn alert_link_to_missing_heading_is_reported() {
        let alerts = file("packaging/a.yaml", "docs/A.md#one, docs/A.md#two. docs/A.md#three");
        let files = [file("docs/A.md", "# One\n<a id=\"two\"></a>"), alerts];
        assert_eq!(
            check(&files, &paths_of(&files)),
            ["packaging/a.yaml: mentions docs/A.md#three, which does not exist"]
        );
    }

    fn paths_of(files: &[TextFile]) -> Vec<String> {
        files.iter().map(|file| file.path.clone()).collect()
    }
}
