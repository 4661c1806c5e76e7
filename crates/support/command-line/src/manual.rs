//! Writes manual pages in the format of man(7).

/// A manual page that is being written.
#[derive(Debug)]
pub struct Page(String);

impl Page {
    /// Starts the page of a command with its title line and NAME section.
    pub fn new(command: &str, about: &str) -> Self {
        let title = escaped(&command.to_uppercase());
        let version = env!("CARGO_PKG_VERSION");
        let head = format!(".TH {title} 1 \"\" \"etched {version}\" \"\"\n");
        Self(head).section("NAME").paragraph(&format!("{command} - {about}"))
    }

    /// Begins a section; its title is in capitals.
    #[must_use]
    pub fn section(self, title: &str) -> Self {
        self.line(&format!(".SH \"{}\"", escaped(title)))
    }

    /// Begins a part of a section.
    #[must_use]
    pub fn subsection(self, title: &str) -> Self {
        self.line(&format!(".SS \"{}\"", escaped(title)))
    }

    /// Adds a paragraph.
    #[must_use]
    pub fn paragraph(self, text: &str) -> Self {
        self.line(".PP").line(&escaped(text))
    }

    /// Adds lines that are printed as they are.
    #[must_use]
    pub fn preformatted(self, lines: &str) -> Self {
        let text = lines.lines().map(escaped).collect::<Vec<_>>().join("\n");
        self.line(".PP\n.nf").line(&text).line(".fi")
    }

    /// Adds a term with its description below it.
    #[must_use]
    pub fn entry(self, word: &str, description: &str) -> Self {
        self.line(".TP").line(&format!("\\fB{}\\fR", escaped(word))).line(&escaped(description))
    }

    /// The whole page.
    pub fn into_text(self) -> String {
        self.0
    }

    fn line(mut self, line: &str) -> Self {
        self.0.push_str(line);
        self.0.push('\n');
        self
    }
}

/// Escapes a line so that `man` prints it literally. Backslashes, dashes and a leading dot are special in roff.
fn escaped(text: &str) -> String {
    let text = text.replace('\\', "\\e").replace('-', "\\-").replace('"', "\\(dq");
    if text.starts_with(['.', '\'']) { format!("\\&{text}") } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn roff_special_characters_are_escaped() {
        assert_eq!(escaped(".a\\b-c\"d"), "\\&.a\\eb\\-c\\(dqd");
        assert_eq!(escaped("'a'"), "\\&'a'");
    }
}
