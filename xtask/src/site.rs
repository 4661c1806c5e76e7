//! `cargo xtask site`: builds the manual as a website in `target/site/book`, and checks its links.
//!
//! `xtask/site` prepares the pages, and runs mdBook and lychee. This module installs those two programs.

use std::process::Command;

use crate::tools::{self, LYCHEE, MDBOOK};

/// Builds and checks the site.
pub(crate) fn run() -> Result<(), String> {
    tools::require(&[&tools::PYTHON])?;
    let commands = commands().ok_or("install micromamba, which downloads mdBook and lychee")?;
    commands.into_iter().try_for_each(tools::run)
}

/// Returns the commands that install the tools and build the site, or `None` if the tools cannot be installed.
pub(crate) fn commands() -> Option<Vec<Command>> {
    let mut commands = MDBOOK.installation()?;
    commands.extend(LYCHEE.installation()?);
    let mut build = tools::command(".", "python3", &["-B", "xtask/site"]);
    build.arg("--mdbook").arg(MDBOOK.program());
    build.arg("--lychee").arg(LYCHEE.program());
    build.arg("--output").arg(tools::target().join("site"));
    commands.push(build);
    Some(commands)
}
