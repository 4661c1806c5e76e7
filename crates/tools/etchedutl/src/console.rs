//! `etchedutl console`: serves a web UI for browsing a running cluster's data.
//!
//! It uses etcdctl's flags and `ETCDCTL_...` variables, so a shell that is set up for etcdctl needs no extra flags.

use std::io::Write as _;
use std::sync::Once;

use etched_command_line::cobra::{FlagSpec, ParsedArguments};
use etched_command_line::flags;
use etched_console::{Settings, run as serve};

use crate::backup::{IDENTITY, identities};
use crate::usage::concat_flags;
use crate::{Failure, access};

flags! {
    const OWN_FLAGS;

    BACKUP = "backup", String, "",
        "Backup of the cluster from which to read compacted revisions: a directory, or an s3://, gs:// or az:// URL";
    IDENTITY;
    PORT = "port", u32, "",
        "Port on 127.0.0.1 at which to serve the console (default: any free port)";
    WRITE = "write", bool, "", "Allow the console to modify and delete keys";
}

/// The command's flags.
pub(crate) const FLAGS: [FlagSpec; 18] = concat_flags(&[&OWN_FLAGS, &access::FLAGS]);

/// Serves the page until the process ends.
///
/// # Errors
/// [`Failure`].
pub(crate) fn run(args: &ParsedArguments) -> Result<String, Failure> {
    let settings = settings(args)?;
    let mode = if settings.may_write {
        "It can change and delete keys, after you confirm."
    } else {
        "It is read-only. Use --write to allow changes."
    };
    let endpoints = settings.access.endpoints.join(",");
    let banner = format!(
        "This console shows the cluster at {endpoints}. {mode}\nPress Ctrl-C to stop it.\n"
    );
    let first = Once::new();
    // The reader may close stdout after the first URL. The console keeps running.
    let print_address = move |address: &str| {
        first.call_once(|| _ = writeln!(std::io::stdout(), "{banner}"));
        let text = "Open this address in a browser. It works once:";
        _ = writeln!(std::io::stdout(), "{text}\n  {address}");
    };
    let result = serve(&settings, print_address);
    let reason = result
        .map_or_else(|error| error.to_string(), |()| "the console stopped unexpectedly".to_owned());
    Err(Failure::Failed(format!("cannot show the cluster at {endpoints}: {reason}")))
}

fn settings(args: &ParsedArguments) -> Result<Settings, Failure> {
    let port = args.get(&PORT);
    let port = u16::try_from(port)
        .map_err(|_| Failure::BadArguments(format!("{port} is not a valid port")))?;
    Ok(Settings {
        access: access::client_config(args)?,
        encryption: identities(args)?,
        backup: Some(args.text(&BACKUP)).filter(|location| !location.is_empty()).map(str::to_owned),
        may_write: args.get(&WRITE),
        port,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_line(line: &str) -> Result<Settings, Failure> {
        let words: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        settings(&ParsedArguments::parse(&words, &FLAGS).unwrap())
    }

    #[test]
    fn console_is_read_only_without_write_flag() {
        let settings = parse_line("--endpoints a:1,b:2 --port 8000").unwrap();
        assert_eq!(settings.access.endpoints, ["a:1", "b:2"]);
        assert!(!settings.may_write && settings.port == 8000);
        assert!(parse_line("--write").unwrap().may_write);
        assert!(parse_line("--user root").is_err() && parse_line("--port 70000").is_err());
    }
}
