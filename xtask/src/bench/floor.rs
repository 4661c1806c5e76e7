//! The bare server of `xtask/floor`: what a request costs where nothing is done for it.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use super::load::{self, Part};

/// Puts the bare service under a load of the generator, and ends it.
pub(super) fn measure(floor: &Path, generator: &Path, words: &str) -> Result<Part, String> {
    let mut service = Service::start(&mut Command::new(floor))?;
    let endpoint = service.endpoint()?;
    let pid = format!("-pid={}", service.0.id());
    let words = words.split_whitespace().map(str::to_owned);
    let arguments: Vec<String> = std::iter::once(pid).chain(words).collect();
    load::run_at(generator, &endpoint, &arguments)?.last().cloned()
}

/// Its process, which ends with it.
struct Service(Child);

impl Service {
    fn start(command: &mut Command) -> Result<Self, String> {
        let started = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn();
        started.map(Self).map_err(|error| format!("{}: {error}", command.get_program().display()))
    }

    /// Where it listens, once it does: its only line.
    fn endpoint(&mut self) -> Result<String, String> {
        let output = self.0.stdout.take().ok_or("the floor's address was read before")?;
        let line = BufReader::new(output).lines().next();
        line.and_then(Result::ok).ok_or_else(|| "the floor tells no address".to_owned())
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        // Both fail only when the process is gone already, which is what they are for.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
