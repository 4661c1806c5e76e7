//! Manual pages in the format of man(7), made from the tables that the parsers of arguments use.
//!
//! ```text
//! flags::GROUPS ──> etched ──┐
//! etchedutl's commands ──────┴──> Page ──> text for `man`
//! ```
//! `etched man` and `etchedutl man` print them. Packages install them.

use crate::flags::{FlagSupport, GROUPS};
use crate::help;

/// A manual page that is being written.
#[derive(Debug)]
pub struct Page(String);

impl Page {
    /// The page of a command, with its head and the section NAME.
    pub fn new(command: &str, about: &str) -> Self {
        let (title, version) = (escaped(&command.to_uppercase()), help::ETCHED_VERSION);
        let head = format!(".TH {title} 1 \"\" \"etched {version}\" \"\"\n");
        Self(head).section("NAME").text(&format!("{command} - {about}"))
    }

    /// Begins a section; its title is in capitals.
    #[must_use]
    pub fn section(self, title: &str) -> Self {
        self.line(&format!(".SH \"{}\"", escaped(title)))
    }

    /// Begins a part of a section.
    #[must_use]
    pub fn part(self, title: &str) -> Self {
        self.line(&format!(".SS \"{}\"", escaped(title)))
    }

    /// Adds a paragraph.
    #[must_use]
    pub fn text(self, text: &str) -> Self {
        self.line(".PP").line(&escaped(text))
    }

    /// Adds lines that are printed as they are.
    #[must_use]
    pub fn lines(self, lines: &str) -> Self {
        let all = lines.lines().map(escaped).collect::<Vec<_>>().join("\n");
        self.line(".PP\n.nf").line(&all).line(".fi")
    }

    /// Adds a word, and below it what it means.
    #[must_use]
    pub fn entry(self, word: &str, meaning: &str) -> Self {
        self.line(".TP").line(&format!("\\fB{}\\fR", escaped(word))).line(&escaped(meaning))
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

/// A line of text that `man` prints as it is: a backslash, a dash and a dot at the beginning have a meaning there.
fn escaped(text: &str) -> String {
    let text = text.replace('\\', "\\e").replace('-', "\\-").replace('"', "\\(dq");
    if text.starts_with(['.', '\'']) { format!("\\&{text}") } else { text }
}

/// The page of the server.
pub fn etched() -> String {
    let page = Page::new("etched", "a key-value server with the API of etcd")
        .section("SYNOPSIS")
        .lines(
            "etched [flags]\netched --config-file FILE\netched gateway start [flags]\netched grpc-proxy start [flags]",
        )
        .section("DESCRIPTION")
        .text(
            "Without flags, etched serves clients on http://localhost:2379 and keeps its data in the folder \
             default.etcd of the working directory. Flags, variables and the config file are those of etcd.",
        )
        .section("OPTIONS")
        .text(
            "Each flag can also be set by a variable: --data-dir by ETCD_DATA_DIR. The server does not start if a \
             setting has both. With --config-file, all other flags and variables are ignored. In that file, the \
             settings of TLS are in the sections client-transport-security and peer-transport-security.",
        );
    let page = GROUPS.iter().fold(page, |page, (group, flags)| {
        let Some(title) = help::title(*group) else { return page };
        flags.iter().fold(page.part(title), |page, flag| {
            let default = match flag.default {
                "" | "false" => String::new(),
                default => format!(" Default: {default}."),
            };
            let note = match flag.scope {
                FlagSupport::Effective => String::new(),
                FlagSupport::NoEffect(reason) => format!(" No effect here: {reason}."),
            };
            page.entry(&format!("--{}", flag.name), &format!("{}{default}{note}", flag.help))
        })
    });
    page.section("FILES")
        .entry("/etc/etched.env", "The settings of the systemd unit etched.service.")
        .entry("/var/lib/etched", "The data directory of the systemd unit.")
        .section("EXIT STATUS")
        .entry("0", "The cluster removed this member. Its data directory cannot be used again.")
        .entry(
            "1",
            "The server cannot start, or cannot continue. The last line of its log says why.",
        )
        .entry("2", "An argument cannot be read.")
        .section("SEE ALSO")
        .text("etchedutl(1)")
        .into_text()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flags::{self, Group};

    #[test]
    fn each_flag_of_the_help_has_an_entry_with_its_default() {
        let page = etched();
        for flag in flags::all().filter(|flag| flag.group != Group::Ignored) {
            let word = format!("\n\\fB\\-\\-{}\\fR\n", escaped(flag.name));
            assert_eq!(page.matches(&word).count(), 1, "{}", flag.name);
        }
        assert!(page.contains("Name of this member. Default: default.\n"));
        assert!(!page.contains("cluster\\-active\\-size"));
    }

    #[test]
    fn what_means_something_to_man_is_printed_as_it_is() {
        assert_eq!(escaped(".a\\b-c\"d"), "\\&.a\\eb\\-c\\(dqd");
        assert_eq!(escaped("'a'"), "\\&'a'");
    }
}
