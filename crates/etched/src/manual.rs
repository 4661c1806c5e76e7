//! The server's manual page, generated from the flag table. `etched man` prints it, and packages install it.

use etched_command_line::manual::Page;

use crate::help;
use etched_server_flags::flags::{FlagSupport, GROUPS};

/// Renders the `etched` man page.
pub fn etched() -> String {
    let page = Page::new("etched", "an etcd-compatible key-value server")
        .section("SYNOPSIS")
        .preformatted(
            "etched [flags]\netched --config-file FILE\netched gateway start [flags]\netched grpc-proxy start [flags]",
        )
        .section("DESCRIPTION")
        .paragraph(
            "By default, etched serves clients at http://localhost:2379 and stores its data in default.etcd in the \
             current directory. It accepts the same flags, environment variables and config file as etcd.",
        )
        .section("OPTIONS")
        .paragraph(
            "Every flag also has an environment variable, such as ETCD_DATA_DIR for --data-dir. The server refuses to \
             start if both are set. With --config-file, all other flags and variables are ignored. In that file, \
             TLS settings belong in the sections client-transport-security and peer-transport-security.",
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
                FlagSupport::NoEffect(reason) => format!(" No effect in etched: {reason}."),
            };
            page.entry(&format!("--{}", flag.name), &format!("{}{default}{note}", flag.help))
        })
    });
    page.section("FILES")
        .entry("/etc/etched.env", "Settings for the systemd unit etched.service.")
        .entry("/var/lib/etched", "The data directory that the systemd unit uses.")
        .section("EXIT STATUS")
        .entry(
            "0",
            "This member was removed from the cluster. Its data directory cannot be used again.",
        )
        .entry("1", "The server could not start or continue. The last log line gives the reason.")
        .entry("2", "A command-line argument is invalid.")
        .section("SEE ALSO")
        .paragraph("etchedutl(1)")
        .into_text()
}

#[cfg(test)]
mod tests {
    use super::*;
    use etched_server_flags::flags::{self, Group};

    #[test]
    fn man_page_lists_every_flag_with_its_default() {
        let page = etched();
        for flag in flags::all().filter(|flag| flag.group != Group::Ignored) {
            let word = format!("\n\\fB\\-\\-{}\\fR\n", flag.name.replace('-', "\\-"));
            assert_eq!(page.matches(&word).count(), 1, "{}", flag.name);
        }
        assert!(page.contains("Name of this member. Default: default.\n"));
        assert!(!page.contains("cluster\\-active\\-size"));
    }
}
