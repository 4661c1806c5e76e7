//! The arguments and variables with which a server would be started.

use std::path::{Path, PathBuf};

use super::variables;
use super::words::{self, base_name, is_server};
use crate::environment::Environment;

#[derive(Debug, Default, PartialEq)]
pub(super) struct Invocation {
    /// The arguments after the name of the program.
    pub(super) arguments: Vec<String>,
    pub(super) environment: Environment,
    /// The service name, if the invocation comes from a Compose file.
    pub(super) service: Option<String>,
    /// Whether the server runs in a pod. Pod volumes are not resolved.
    pub(super) is_pod: bool,
    /// For a Compose service, the host directories that are mounted into its container. All other paths in the
    /// container do not exist on the host.
    pub(super) mounts: Option<Vec<PathBuf>>,
}

impl Invocation {
    /// Parses a command that starts the server, either directly or as the only command of a shell script.
    pub(super) fn from_command(
        command: Vec<String>,
        mut environment: Environment,
    ) -> Result<Self, String> {
        let command = match &command[..] {
            [shell, .., option, script]
                if matches!(base_name(shell), "sh" | "bash") && option.ends_with('c') =>
            {
                script_words(script, &environment)?
            }
            _ => command,
        };
        let mut rest = command.into_iter();
        while let Some(word) = rest.next() {
            if let Some((name, value)) = words::assignment(&word) {
                environment.insert(name, value);
            } else if is_server(&word) {
                return Ok(Self { arguments: rest.collect(), environment, ..Self::default() });
            } else if !matches!(base_name(&word), "exec" | "env") {
                return Err(format!("it starts {word}, and not etcd. {ADVICE}"));
            }
        }
        Err("it has no command".to_owned())
    }

    /// Rewrites each file and directory path in the settings for which `map` returns a replacement.
    pub(super) fn map_paths(&mut self, map: impl Fn(&Path) -> Option<PathBuf>) {
        let mapped = |name: &str, value: &str| {
            if name.ends_with("-auth-token") || name == "ETCD_AUTH_TOKEN" {
                let key_file = |option: &str| {
                    let (kind, path) = option.split_once("-key=")?;
                    Some(format!(
                        "{kind}-key={}",
                        map(Path::new(path))?.components().as_path().display()
                    ))
                };
                let options =
                    value.split(',').map(|text| key_file(text).unwrap_or_else(|| text.to_owned()));
                return options.collect::<Vec<_>>().join(",");
            }
            let is_path = ["-file", "-dir", "_FILE", "_DIR"].iter().any(|end| name.ends_with(end));
            let path = map(Path::new(value)).filter(|_| is_path && !value.is_empty());
            path.map_or_else(
                || value.to_owned(),
                |path| path.components().as_path().display().to_string(),
            )
        };
        let mut flag = String::new();
        for word in &mut self.arguments {
            let previous = std::mem::take(&mut flag);
            match word.split_once('=') {
                _ if !word.starts_with('-') => *word = mapped(&previous, word),
                Some((name, value)) => *word = format!("{name}={}", mapped(name, value)),
                None => flag.clone_from(word),
            }
        }
        for (name, value) in &mut self.environment {
            *value = mapped(name, value);
        }
    }

    /// Whether `path` refers to the same file for the server as for this process.
    pub(super) fn shares_path(&self, path: &Path) -> bool {
        self.mounts.as_ref().is_none_or(|mounts| mounts.iter().any(|mount| path.starts_with(mount)))
    }
}

const ADVICE: &str = "Put the settings in an environment file, with the flags in ETCD_OPTS";

fn script_words(script: &str, environment: &Environment) -> Result<Vec<String>, String> {
    // Red Hat's systemd unit contains this assignment. Remove it, because it is not an etcd setting.
    let script = variables::join_lines(script, "").replace("GOMAXPROCS=$(nproc)", "");
    if script.trim().contains(['\n', ';', '&', '|', '<', '>', '`', '(']) {
        return Err(format!("its shell script is more than one plain command. {ADVICE}"));
    }
    words::split(&words::substitute(&script, &|name| environment.get(name).cloned())?)
}
