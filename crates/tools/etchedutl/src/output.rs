//! Prints the status of a snapshot, and a hash, in each of etcdutl's formats.

use etched_bolt::snapshot::Status;
use etched_command_line::cobra::ParsedArguments;
use etched_mvcc::KvHash;
use etched_system::size_text;

use crate::usage::WRITE_OUT;
use crate::{Failure, sanitize};

/// The names of the supported output formats.
pub(crate) const FORMATS: [&str; 4] = ["simple", "json", "fields", "table"];

/// The formats of `--write-out`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    Simple,
    Json,
    Fields,
    Table,
}

impl Format {
    /// Parses a format name.
    ///
    /// # Errors
    /// Fails with etcdutl's message if the format is unsupported.
    pub(crate) fn parse(name: &str) -> Result<Self, Failure> {
        match name {
            "simple" => Ok(Self::Simple),
            "json" => Ok(Self::Json),
            "fields" => Ok(Self::Fields),
            "table" => Ok(Self::Table),
            // etcdutl recognises this format, but none of its commands supports it.
            "protobuf" => {
                Err(Failure::Format("protobuf not supported as output format".to_owned()))
            }
            _ => Err(Failure::Format("unsupported output format".to_owned())),
        }
    }

    /// Parses the format for a command that supports only simple and JSON output.
    ///
    /// # Errors
    /// Fails for any other format.
    pub(crate) fn simple_or_json(args: &ParsedArguments) -> Result<Self, Failure> {
        match Self::parse(args.text(&WRITE_OUT))? {
            Self::Fields | Self::Table => Err(Failure::Format(
                "only simple and json are supported as output format".to_owned(),
            )),
            format => Ok(format),
        }
    }

    pub(crate) fn status(self, status: &Status) -> String {
        let Status { hash, revision, total_key, total_size, version } = status;
        match self {
            Self::Json => {
                let version = serde_json::Value::from(version.as_str());
                format!(
                    "{{\"hash\":{hash},\"revision\":{revision},\"totalKey\":{total_key},\
                     \"totalSize\":{total_size},\"version\":{version}}}\n"
                )
            }
            Self::Fields => format!(
                "\"Hash\" : {hash}\n\"Revision\" : {revision}\n\"Keys\" : {total_key}\n\
                 \"Size\" : {total_size}\n\"Version\" : {}\n",
                sanitize::line(version)
            ),
            Self::Simple => cells(status).join(", ") + "\n",
            Self::Table => {
                table(&["HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE", "VERSION"], &cells(status))
            }
        }
    }
}

impl Format {
    pub(crate) fn hash(self, hash: &KvHash) -> String {
        let KvHash { hash, compact_revision, revision } = *hash;
        let cells = [hash.to_string(), revision.to_string(), compact_revision.to_string()];
        match self {
            Self::Json => format!(
                "{{\"hash\":{hash},\"hashRevision\":{revision},\
                 \"compactRevision\":{compact_revision}}}\n"
            ),
            Self::Fields => format!(
                "\"Hash\" : {hash}\n\"Hash revision\" : {revision}\n\
                 \"Compact revision\" : {compact_revision}\n"
            ),
            Self::Simple => cells.join(", ") + "\n",
            Self::Table => table(&["HASH", "HASH REVISION", "COMPACT REVISION"], &cells),
        }
    }
}

fn cells(status: &Status) -> [String; 5] {
    let Status { hash, revision, total_key, total_size, version } = status;
    [
        format!("{hash:x}"),
        revision.to_string(),
        total_key.to_string(),
        size_text(*total_size),
        sanitize::line(version),
    ]
}

/// Renders a one-row table with centred headers and right-aligned values.
fn table(heads: &[&str], cells: &[String]) -> String {
    let widths: Vec<usize> =
        heads.iter().zip(cells).map(|(head, cell)| head.len().max(cell.len())).collect();
    let border = |left: &str, junction: &str, right: &str| {
        let lines: Vec<String> = widths.iter().map(|width| "\u{2500}".repeat(width + 2)).collect();
        format!("{left}{}{right}\n", lines.join(junction))
    };
    let row = |cells: Vec<String>| format!("\u{2502} {} \u{2502}\n", cells.join(" \u{2502} "));
    let heads = heads.iter().zip(&widths).map(|(head, width)| format!("{head:^width$}"));
    let values = cells.iter().zip(&widths).map(|(cell, width)| format!("{cell:>width$}"));
    [
        border("\u{250c}", "\u{252c}", "\u{2510}"),
        row(heads.collect()),
        border("\u{251c}", "\u{253c}", "\u{2524}"),
        row(values.collect()),
        border("\u{2514}", "\u{2534}", "\u{2518}"),
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_formats_match_etcdutl() {
        let status = Status {
            hash: 0xce1d_9327,
            revision: 20013,
            total_key: 5069,
            total_size: 7_544_832,
            version: String::new(),
        };
        let render = |name| Format::parse(name).unwrap().status(&status);
        assert_eq!(render("simple"), "ce1d9327, 20013, 5069, 7.5 MB, \n");
        assert_eq!(
            render("json"),
            "{\"hash\":3458044711,\"revision\":20013,\"totalKey\":5069,\"totalSize\":7544832,\
             \"version\":\"\"}\n"
        );
        assert_eq!(
            render("table"),
            "┌──────────┬──────────┬────────────┬────────────┬─────────┐\n\
             │   HASH   │ REVISION │ TOTAL KEYS │ TOTAL SIZE │ VERSION │\n\
             ├──────────┼──────────┼────────────┼────────────┼─────────┤\n\
             │ ce1d9327 │    20013 │       5069 │     7.5 MB │         │\n\
             └──────────┴──────────┴────────────┴────────────┴─────────┘\n"
        );
        assert!(render("fields").ends_with("\"Size\" : 7544832\n\"Version\" : \n"));
    }
}
