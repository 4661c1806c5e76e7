//! The manual page of the server, made from the table of flags. `etched man` prints it, and packages install it.

use etched_cli::manual::Page;

use crate::help;
use etched_config::flags::{FlagSupport, GROUPS};

/// The page of the server.
pub fn etched() -> String {
    let page = Page::new("etched", "a key-value server with the API of etcd")
        .section("SYNOPSIS")
        .preformatted(
            "etched [flags]\netched --config-file FILE\netched gateway start [flags]\netched grpc-proxy start [flags]",
        )
        .section("DESCRIPTION")
        .paragraph(
            "Without flags, etched serves clients on http://localhost:2379 and keeps its data in the folder \
             default.etcd of the working directory. Flags, variables and the config file are those of etcd.",
        )
        .section("OPTIONS")
        .paragraph(
            "Each flag can also be set by a variable: --data-dir by ETCD_DATA_DIR. The server does not start if a \
             setting has both. With --config-file, all other flags and variables are ignored. In that file, the \
             settings of TLS are in the sections client-transport-security and peer-transport-security.",
        );
    let page = GROUPS.iter().fold(page, |page, (group, flags)| {
        let Some(title) = help::title(*group) else { return page };
        flags.iter().fold(page.subsection(title), |page, flag| {
            let default = match flag.default {
                "" | "false" => String::new(),
                default => format!(" Default: {default}."),
            };
            let note = match flag.support {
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
        .paragraph("etchedutl(1)")
        .into_text()
}

#[cfg(test)]
mod tests {
    use super::*;
    use etched_config::flags::{self, Group};

    #[test]
    fn each_flag_of_the_help_has_an_entry_with_its_default() {
        let page = etched();
        for flag in flags::all().filter(|flag| flag.group != Group::Ignored) {
            let word = format!("\n\\fB\\-\\-{}\\fR\n", flag.name.replace('-', "\\-"));
            assert_eq!(page.matches(&word).count(), 1, "{}", flag.name);
        }
        assert!(page.contains("Name of this member. Default: default.\n"));
        assert!(!page.contains("cluster\\-active\\-size"));
    }
}
