//! Finds the name that a user may have meant.

/// Returns the name closest to the misspelt `word`, if any is within a small edit distance.
pub fn nearest<'n>(word: &str, names: impl IntoIterator<Item = &'n str>) -> Option<&'n str> {
    let word = word.to_ascii_lowercase().replace('_', "-");
    let limit = (word.len() / 4).min(3);
    let candidates = names.into_iter().filter(|name| name.len().abs_diff(word.len()) <= limit);
    let candidates = candidates.map(|name| (edit_distance(word.as_bytes(), name.as_bytes()), name));
    candidates.filter(|(edits, _)| *edits <= limit).min().map(|(_, name)| name)
}

/// Returns the number of single-byte insertions, deletions and substitutions that turn `from` into `to`.
fn edit_distance(from: &[u8], to: &[u8]) -> usize {
    let mut row: Vec<usize> = (0..=to.len()).collect();
    for (row_index, old) in from.iter().enumerate() {
        let mut diagonal = std::mem::replace(&mut row[0], row_index + 1);
        for (at, new) in to.iter().enumerate() {
            let distance =
                (diagonal + usize::from(old != new)).min(row[at] + 1).min(row[at + 1] + 1);
            diagonal = std::mem::replace(&mut row[at + 1], distance);
        }
    }
    row[to.len()]
}
