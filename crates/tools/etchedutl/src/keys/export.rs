//! `etchedutl keys export`. A file appears only when it is complete, and only its owner can read it.

use std::fs::{self, File};
use std::io::{self, BufWriter, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use etched_command_line::cobra::{FlagSpec, ParsedArguments};
use etched_command_line::flags;
use etched_command_line::go_values::io_reason;
use etched_keys::file::FileWriter;
use etched_keys::{Rows, holds_quotas};
use etched_system::ScratchDir;
use futures_util::TryStreamExt as _;

use super::source::{self, MOMENT_FLAGS, PREFIX, Source, selected_keys};
use crate::Failure;
use crate::backup::RevisionSpec;
use crate::changes::Report;
use crate::changes::show::counted;
use crate::usage::concat_flags;

flags! {
    const OWN_FLAGS;

    OUTPUT = "output", String, "",
        "File to write with mode 0600, instead of standard output. An existing file is replaced";
    INCLUDE_LEASED = "include-leased", bool, "", "Also export the keys that have a lease, with its ID";
}

pub(super) const FLAGS: [FlagSpec; 24] = concat_flags(&[&OWN_FLAGS, &MOMENT_FLAGS, &source::FLAGS]);

/// The keys that go into a file.
struct Export<'a> {
    rows: Rows<'a>,
    prefix: &'a str,
    includes_leased: bool,
    written: u64,
    skipped: u64,
}

pub(super) async fn run(args: &ParsedArguments, report: &Report) -> Result<(), Failure> {
    if report.is_json {
        return Err(Failure::Format("an export is always YAML".to_owned()));
    }
    let keys = selected_keys(args, None)?;
    let spec = RevisionSpec::from_flags(args)?;
    let state = Source::open(args, &keys).await?.state(report, &keys, spec).await?;
    let mut export = Export {
        rows: report.counted("exporting", state.rows(), state.count()),
        prefix: args.text(&PREFIX),
        includes_leased: args.get(&INCLUDE_LEASED),
        written: 0,
        skipped: 0,
    };
    match args.path(&OUTPUT) {
        Some(path) => export.write_file(&path).await?,
        None => export.write(report, Path::new("the output")).await?,
    }
    report.note(&format!(
        "exported {} at revision {}",
        counted(export.written, "key"),
        state.revision
    ));
    if export.skipped > 0 {
        let skipped = counted(export.skipped, "key");
        report.note(&format!("skipped {skipped} with a lease: --include-leased exports such keys"));
    }
    Ok(())
}

impl Export<'_> {
    async fn write(&mut self, out: impl Write, name: &Path) -> Result<(), Failure> {
        let failed = |error| cannot_write(name, &error);
        let mut writer = FileWriter::new(out, self.prefix.as_bytes()).map_err(failed)?;
        while let Some(kv) = self.rows.try_next().await? {
            if holds_quotas(&kv) {
                continue;
            }
            if kv.lease != 0 && !self.includes_leased {
                self.skipped += 1;
                continue;
            }
            writer.add(&kv).map_err(failed)?;
            self.written += 1;
        }
        writer.finish().map_err(failed)
    }

    async fn write_file(&mut self, path: &Path) -> Result<(), Failure> {
        let failed = |error| cannot_write(path, &error);
        let target = replaceable(path).map_err(failed)?;
        let parent = target.parent().unwrap_or(&target);
        let scratch = ScratchDir::new_in(parent).map_err(failed)?;
        let draft = scratch.path().join("export");
        let file = File::options().write(true).create_new(true).mode(0o600).open(&draft);
        let file = file.map_err(failed)?;
        self.write(BufWriter::new(&file), path).await?;
        file.sync_all().and_then(|()| fs::rename(&draft, &target)).map_err(failed)?;
        File::open(parent).and_then(|directory| directory.sync_all()).map_err(failed)
    }
}

/// Resolves symbolic links. Fails for anything but a regular file, because a rename would replace even a device.
fn replaceable(path: &Path) -> io::Result<PathBuf> {
    match fs::metadata(path) {
        Ok(metadata) if metadata.is_file() => fs::canonicalize(path),
        Err(error) if error.kind() == ErrorKind::NotFound && !path.is_symlink() => {
            std::path::absolute(path)
        }
        Ok(_) => Err(io::Error::other("it is not a regular file")),
        Err(error) => Err(error),
    }
}

fn cannot_write(path: &Path, error: &io::Error) -> Failure {
    Failure::Failed(format!("cannot write {}: {}", path.display(), io_reason(error)))
}
