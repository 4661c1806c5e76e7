//! Builds POSIX shell commands that target one cluster, regardless of the shell's environment variables.
//!
//! Options are passed as variables before the command, because etcdctl rejects a flag whose variable is also set.

use std::path::{Path, absolute};

use etched_client::{ClientConfig, Timeouts};
use etched_system::shell_quote;

/// The connection options of an observation, excluding the endpoints and the password.
#[derive(Debug, Clone, Default)]
pub struct Shell {
    /// Variable assignments, each preceded by a space.
    variables: String,
}

impl Shell {
    pub fn new(access: &ClientConfig) -> Self {
        let file = |path: Option<&Path>| {
            path.map(|path| {
                absolute(path).unwrap_or_else(|_| path.to_owned()).display().to_string()
            })
        };
        let dial = Some(access.timeouts.dial).filter(|dial| *dial != Timeouts::default().dial);
        let options = [
            ("CACERT", file(access.tls.trusted_ca_file.as_deref())),
            ("CERT", file(access.tls.cert_file.as_deref())),
            ("KEY", file(access.tls.key_file.as_deref())),
            ("INSECURE_SKIP_TLS_VERIFY", access.skip_verify.then(|| "true".to_owned())),
            ("USER", access.user.as_ref().map(|(name, _password)| name.clone())),
            ("DIAL_TIMEOUT", dial.map(|dial| format!("{}ms", dial.as_millis()))),
        ];
        let variables = options.into_iter().filter_map(|(name, value)| {
            Some(format!(" ETCDCTL_{name}={}", shell_quote(&mask_controls(&value?))))
        });
        Self { variables: variables.collect() }
    }

    /// Builds a single etcdctl or etchedutl command. `endpoints` is a comma-separated list.
    pub fn command(&self, endpoints: &str, command: &str) -> String {
        format!("{} {command}", self.assignments(endpoints))
    }

    /// Builds a sequence of commands. It runs in a subshell, so that the variables do not leak into the user's shell.
    pub(crate) fn script(&self, endpoints: &str, script: &str) -> String {
        format!("(export {}; {script})", self.assignments(endpoints))
    }

    /// Returns the variable assignments. `ETCDCTL_DISCOVERY_SRV` is cleared because it would take precedence over the
    /// endpoints.
    fn assignments(&self, endpoints: &str) -> String {
        let endpoints = shell_quote(&mask_controls(endpoints));
        format!("ETCDCTL_ENDPOINTS={endpoints} ETCDCTL_DISCOVERY_SRV={}", self.variables)
    }
}

/// Replaces control characters, because a terminal interprets them even inside quotes.
fn mask_controls(text: &str) -> String {
    text.replace(char::is_control, "?")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggested_commands_contain_no_control_characters() {
        let command = Shell::default().command("a\x1b\n", "etcdctl version");
        assert_eq!(command, "ETCDCTL_ENDPOINTS='a??' ETCDCTL_DISCOVERY_SRV= etcdctl version");
    }
}
