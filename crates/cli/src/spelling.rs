//! Finds the name that a user may have meant.

/// Returns the name closest to the misspelt `wrong`, if any is within a small edit distance.
pub fn nearest<'n>(wrong: &str, names: impl IntoIterator<Item = &'n str>) -> Option<&'n str> {
    let wrong = wrong.to_ascii_lowercase().replace('_', "-");
    let limit = (wrong.len() / 4).min(3);
    let near = names.into_iter().filter(|name| name.len().abs_diff(wrong.len()) <= limit);
    let near = near.map(|name| (edit_distance(wrong.as_bytes(), name.as_bytes()), name));
    near.filter(|(edits, _)| *edits <= limit).min().map(|(_, name)| name)
}

/// Returns the number of single-byte insertions, deletions and substitutions that turn `from` into `to`.
fn edit_distance(from: &[u8], to: &[u8]) -> usize {
    let mut row: Vec<usize> = (0..=to.len()).collect();
    for (done, old) in from.iter().enumerate() {
        let mut diagonal = std::mem::replace(&mut row[0], done + 1);
        for (at, new) in to.iter().enumerate() {
            let best = (diagonal + usize::from(old != new)).min(row[at] + 1).min(row[at + 1] + 1);
            diagonal = std::mem::replace(&mut row[at + 1], best);
        }
    }
    row[to.len()]
}
