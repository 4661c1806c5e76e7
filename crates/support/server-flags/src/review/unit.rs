//! Reads a systemd service unit, including its drop-ins and environment files.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use etched_command_line::go_values::io_reason;

use super::invocation::Invocation;
use super::words::base_name;
use super::{variables, words};
use crate::environment::Environment;

/// The systemd unit directories. A drop-in in a later directory overrides one with the same name in an earlier
/// directory.
const UNIT_DIRS: [&str; 4] = [
    "/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/run/systemd/system",
    "/etc/systemd/system",
];

pub(super) fn is_unit(text: &str) -> bool {
    text.lines().any(|line| line.trim() == "[Service]")
}

pub(super) fn read(path: &Path, text: &str) -> Result<Invocation, String> {
    // The output of `systemctl cat` has the unit's path in its first line.
    let names = [text.lines().next().filter(|line| line.starts_with("# /")), path.to_str()];
    let name =
        names.into_iter().flatten().find_map(|name| base_name(name).strip_suffix(".service"));
    let mut service = Service { name, settings: BTreeMap::new() };
    service.add(text);
    for file in drop_ins(path)? {
        let text = variables::read_text(&file);
        service.add(&text.map_err(|reason| format!("{}: {reason}", file.display()))?);
    }
    let environment = service.environment(&load)?;
    let mut invocation = Invocation::from_command(service.command(&environment)?, environment)?;
    if let Some(dir) = service.values("WorkingDirectory")?.last() {
        invocation.map_paths(|path| Some(Path::new(dir.trim_start_matches('-')).join(path)));
    }
    Ok(invocation)
}

/// Returns the variables in an environment file, given its path and whether it may be missing.
type Load<'l> = &'l dyn Fn(&Path, bool) -> Result<Environment, String>;

/// Reads etched's unit as `systemctl cat` has printed it on another machine.
pub(super) fn read_printed(text: &str, load: Load<'_>) -> Result<Invocation, String> {
    let mut service = Service { name: Some("etched"), settings: BTreeMap::new() };
    service.add(text);
    let environment = service.environment(load)?;
    Invocation::from_command(service.command(&environment)?, environment)
}

fn load(path: &Path, is_optional: bool) -> Result<Environment, String> {
    let environment = variables::load(path, is_optional)?;
    if !path.exists() {
        tracing::warn!(
            "the unit specifies the optional file {}, which this machine does not have",
            path.display()
        );
    }
    Ok(environment)
}

/// Returns the drop-ins of a unit, in the order in which they apply.
fn drop_ins(unit: &Path) -> Result<Vec<PathBuf>, String> {
    let drop_in_dir =
        std::path::absolute(unit.with_added_extension("d")).map_err(|error| io_reason(&error))?;
    let installed =
        UNIT_DIRS.map(|dir| Path::new(dir).join(drop_in_dir.file_name().unwrap_or_default()));
    let mut files = BTreeMap::new();
    for dir in if installed.contains(&drop_in_dir) { installed.to_vec() } else { vec![drop_in_dir] }
    {
        match std::fs::read_dir(&dir).and_then(Iterator::collect::<Result<Vec<_>, _>>) {
            Ok(entries) => {
                files.extend(entries.iter().map(|entry| (entry.file_name(), entry.path())))
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => return Err(format!("{}: {}", dir.display(), io_reason(&error))),
        }
    }
    Ok(files
        .into_values()
        .filter(|file| file.extension().is_some_and(|end| end == "conf"))
        .collect())
}

/// The section `[Service]`.
struct Service<'n> {
    /// The name of the unit without its suffix, if it is known.
    name: Option<&'n str>,
    settings: BTreeMap<String, Vec<String>>,
}

impl Service<'_> {
    fn add(&mut self, text: &str) {
        let mut is_inside = false;
        for line in variables::join_lines(text, " ").lines().map(str::trim) {
            if line.starts_with('[') {
                is_inside = line == "[Service]";
            } else if is_inside && let Some((key, value)) = line.split_once('=') {
                let values = self.settings.entry(key.trim().to_owned()).or_default();
                match value.trim() {
                    "" => values.clear(),
                    value => values.push(value.to_owned()),
                }
            }
        }
    }

    fn values(&self, key: &str) -> Result<Vec<String>, String> {
        self.settings.get(key).into_iter().flatten().map(|value| self.expand(value)).collect()
    }

    /// Replaces specifiers such as `%H`.
    fn expand(&self, mut text: &str) -> Result<String, String> {
        let mut result = String::new();
        while let Some((before, after)) = text.split_once('%') {
            let mut rest = after.chars();
            let letter = rest.next().unwrap_or('%');
            result += before;
            result += &self
                .specifier(letter)
                .ok_or(format!("the value of %{letter} is not in the file"))?;
            text = rest.as_str();
        }
        Ok(result + text)
    }

    fn specifier(&self, letter: char) -> Option<String> {
        let line = |path| Some(std::fs::read_to_string(path).ok()?.trim().to_owned());
        Some(match letter {
            '%' => "%".to_owned(),
            'H' => line("/proc/sys/kernel/hostname")?,
            'l' => self.specifier('H')?.split('.').next()?.to_owned(),
            'm' => line("/etc/machine-id")?,
            'n' => format!("{}.service", self.name?),
            'N' => self.name?.to_owned(),
            'p' => self.name?.split('@').next()?.to_owned(),
            'i' => self.name?.split('@').nth(1).filter(|instance| !instance.is_empty())?.to_owned(),
            'E' => "/etc".to_owned(),
            'S' => "/var/lib".to_owned(),
            _ => return None,
        })
    }

    fn environment(&self, load: Load<'_>) -> Result<Environment, String> {
        let mut environment = Environment::new();
        if let [name] = &self.values("StateDirectory")?[..] {
            environment.insert("STATE_DIRECTORY".to_owned(), format!("/var/lib/{name}"));
        }
        for line in self.values("Environment")? {
            environment
                .extend(words::split(&line)?.iter().filter_map(|word| words::assignment(word)));
        }
        for file in self.values("EnvironmentFile")? {
            // Globs are not expanded here. A path with a glob is therefore never treated as optional, or it would be
            // skipped as a missing file.
            let is_optional = file.starts_with('-') && !file.contains(['*', '?', '[']);
            let path = Path::new(file.trim_start_matches('-'));
            environment.extend(load(path, is_optional)?);
        }
        for name in self.values("UnsetEnvironment")?.join(" ").split_whitespace() {
            environment.remove(name);
        }
        Ok(environment)
    }

    fn command(&self, environment: &Environment) -> Result<Vec<String>, String> {
        let [line] = &self.values("ExecStart")?[..] else {
            return Err(
                "it does not have exactly one ExecStart: specify the complete unit".to_owned()
            );
        };
        let lookup = |name: &str| Some(environment.get(name).cloned().unwrap_or_default());
        let mut command = Vec::new();
        for word in words::split(line.trim_start_matches(['-', '+', '!']))? {
            let value = words::substitute(&word, &lookup)?;
            // systemd splits a variable's value into words only if `$NAME` is a whole word of the command.
            if word.strip_prefix('$').is_some_and(words::is_name) {
                command.extend(words::split(&value)?);
            } else {
                command.push(value);
            }
        }
        Ok(command)
    }
}
