//! Detects the format of a settings file, and parses environment files and static pod manifests.
//!
//! Invariant: it is an error if no settings are found in a file. Otherwise the review would check the default settings,
//! and pass.

use std::path::Path;

use super::invocation::Invocation;
use super::words::is_server;
use super::{compose, unit, variables, words};
use crate::environment::Environment;
use crate::flags::{self, old_etcd};
use crate::yaml::Node;

const UNKNOWN: &str = "it contains no setting of etcd: it is not a config file, environment file, static pod manifest, systemd unit or Compose file";

/// Returns the server invocations that the file defines. There is always at least one.
pub(super) fn read(path: &Path) -> Result<Vec<Invocation>, String> {
    let text = variables::read_text(path)?;
    let found = match (variables::parse(&text), Node::parse(text.as_bytes())) {
        (Some(environment), _) => from_variables(environment),
        (_, Ok(root)) if root.get("services").is_some() => return compose::read(path, &root),
        (_, Ok(root)) if root.get("kind").is_some() => pod(&root),
        _ if unit::is_unit(&text) => unit::read(path, &text),
        (_, Ok(Node::Map(keys))) if keys.keys().any(|key| is_config_key(key)) => config_file(path),
        _ if let Some(environment) = among_other_lines(&text) => from_variables(environment),
        (_, Ok(_)) => Err(UNKNOWN.to_owned()),
        (_, Err(reason)) => Err(format!("{UNKNOWN} (as YAML: {reason})")),
    };
    Ok(vec![found?])
}

/// Parses an environment file that has other lines too. Any text would pass, so it needs a variable or a section line.
fn among_other_lines(text: &str) -> Option<Environment> {
    let is_section = |line: &str| line.starts_with('[') && line.ends_with(']');
    let has_section = text.lines().map(str::trim).any(is_section);
    variables::parse_like_systemd(text).filter(|variables| has_section || !variables.is_empty())
}

fn is_config_key(key: &str) -> bool {
    let key = key.to_ascii_lowercase();
    old_etcd::successor(&key).is_some()
        || flags::all()
            .filter_map(|flag| flag.yaml?.split('.').next())
            .any(|known_key| known_key == key)
}

fn config_file(path: &Path) -> Result<Invocation, String> {
    if !path.is_file() {
        return Err("a config file is read twice, so it cannot be a pipe".to_owned());
    }
    let arguments = vec![format!("--config-file={}", path.display())];
    Ok(Invocation { arguments, ..Invocation::default() })
}

fn from_variables(variables: Environment) -> Result<Invocation, String> {
    let (flag_lists, environment): (Environment, Environment) =
        variables.into_iter().partition(|(name, value)| has_server_flags(name, value));
    let has_settings =
        !flag_lists.is_empty() || environment.keys().any(|name| name.starts_with("ETC"));
    if !has_settings && !environment.is_empty() {
        return Err(UNKNOWN.to_owned());
    }
    for (name, value) in &environment {
        if value.starts_with("--") && !name.ends_with("PASSWORD") {
            tracing::warn!(
                "the flags in {name} were not checked; if they are passed to etcd, specify its systemd unit in --settings"
            );
        }
    }
    let arguments = words::split(&Vec::from_iter(flag_lists.into_values()).join(" "))?;
    Ok(Invocation { arguments, environment, ..Invocation::default() })
}

/// Whether the variable contains server arguments. Only the systemd unit shows for certain how a variable is used, and
/// the environment file may also hold options for other programs. A variable name therefore matches only if it cannot
/// belong to another program.
fn has_server_flags(name: &str, value: &str) -> bool {
    const GENERIC_WORDS: [&str; 10] = [
        "ETCD",
        "ETCHED",
        "DAEMON",
        "EXTRA",
        "ARGS",
        "ARGUMENTS",
        "FLAGS",
        "OPTIONS",
        "OPTS",
        "PARAMS",
    ];
    matches!(name, "DAEMON_ARGS" | "ETCD_OPTS" | "ETCD_ARGS")
        || (value.starts_with("--") && name.split('_').all(|word| GENERIC_WORDS.contains(&word)))
}

fn command(container: &Node) -> Vec<String> {
    let words = container.items("command").iter().chain(container.items("args"));
    words.filter_map(Node::as_argument).collect()
}

fn pod(root: &Node) -> Result<Invocation, String> {
    let text = |node: &Node, key| node.get(key).and_then(Node::as_argument);
    let mut containers = root.get_all("spec").flat_map(|spec| spec.items("containers"));
    let container = containers
        .find(|container| command(container).first().is_some_and(|word| is_server(word)))
        .ok_or("it is not a pod with a container whose command is etcd")?;
    if !container.items("envFrom").is_empty() {
        return Err("the variables of envFrom are not in the file".to_owned());
    }
    let mut words = command(container);
    let mut environment = Environment::new();
    for variable in container.items("env") {
        let name = text(variable, "name").unwrap_or_default();
        let reference = format!("$({name})");
        let is_used =
            name.starts_with("ETCD_") || words.iter().any(|word| word.contains(&reference));
        if is_used && variable.get_all("valueFrom").next().is_some() {
            return Err(format!("the value of {name} is not in the file"));
        }
        let value = text(variable, "value").unwrap_or_default();
        for word in &mut words {
            *word = word.replace(&reference, &value);
        }
        environment.insert(name, value);
    }
    Ok(Invocation { is_pod: true, ..Invocation::from_command(words, environment)? })
}
