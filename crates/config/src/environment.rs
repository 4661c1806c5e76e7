//! Settings from `ETCD_` variables, for flags that no argument set.
//!
//! A variable that an argument shadows is fatal, as in etcd: one of the two is a mistake. Variables
//! that no flag answers to are warned about, by name only, since a value may be a secret. Only the password of root has
//! a variable and no flag: everybody on a machine can read the arguments of its processes.
//!
//! A container image has its own defaults, in variables such as `ETCHED_DEFAULT_DATA_DIR`. Arguments and `ETCD_` variables
//! replace them. As arguments or as `ETCD_` variables of the image, they would conflict with those of its users.

use std::collections::BTreeMap;
use std::fmt;

use etched_server::RootPassword;
use tracing::{info, warn};

use crate::feature_gates::FeatureGates;
use crate::flags::old::{self, OldSetting};
use crate::flags::{self, Flag};
use crate::values::{ValueOrigin, Values};
use etched_cli::go_values::{self, ValueError, quote};

/// The password of root, and a file that has it. Bitnami's image of etcd has the same variables.
const ROOT_PASSWORD: &str = "ETCD_ROOT_PASSWORD";
const ROOT_PASSWORD_FILE: &str = "ETCD_ROOT_PASSWORD_FILE";

/// How a variable with a default begins, where etcd's variable begins with `ETCD_`.
const DEFAULT_PREFIX: &str = "ETCHED_DEFAULT_";

/// Gates in addition to those of `--feature-gates`. A manifest sets it, and leaves the flag to its users. etcd and older
/// releases ignore it, but would refuse an unknown gate in the flag.
const BASE_GATES: &str = "ETCHED_FEATURE_GATES";

/// The environment, sorted by name.
pub type Environment = BTreeMap<String, String>;

/// The environment keeps the server from starting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EnvironmentError {
    /// An argument sets the same flag.
    Shadowed {
        /// The variable.
        variable: String,
    },
    /// A value is of the wrong kind.
    InvalidValue {
        /// The variable.
        variable: String,
        /// What it holds.
        value: String,
        /// What is wrong with it.
        reason: ValueError,
    },
}

impl fmt::Display for EnvironmentError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Shadowed { .. } => formatter.write_str(
                "conflicting environment variable is shadowed by corresponding command-line flag \
                 (either unset environment variable or disable flag))",
            ),
            Self::InvalidValue { variable, value, reason } => {
                write!(formatter, "invalid value {} for {variable}: {reason}", quote(value))
            }
        }
    }
}

impl std::error::Error for EnvironmentError {}

/// The environment of this process. Invalid UTF-8 is replaced.
pub fn from_process() -> Environment {
    let text = |value: std::ffi::OsString| value.to_string_lossy().into_owned();
    std::env::vars_os().map(|(name, value)| (text(name), text(value))).collect()
}

/// The secret that a member needs to join by the gate `AutoJoin`. Kubernetes makes variables from files, so white space
/// and a byte order mark around it do not count.
pub fn join_secret(environment: &Environment) -> Option<String> {
    let secret = environment.get("ETCHED_JOIN_SECRET")?.trim_start_matches('\u{feff}').trim();
    (!secret.is_empty()).then(|| secret.to_owned())
}

/// The config file that the environment names.
pub fn config_file(environment: &Environment) -> Option<&str> {
    environment.get("ETCD_CONFIG_FILE").map(String::as_str).filter(|path| !path.is_empty())
}

/// The password for the user root, if there is one. Unlike other variables, it also counts when there is a config file:
/// without it, the store would be open to everybody.
pub fn root_password(environment: &Environment) -> Option<RootPassword> {
    let given = |name| environment.get(name).filter(|value| !value.is_empty());
    // Editors add a line break or a byte order mark to a file, and Kubernetes makes variables from files.
    let password = |text: &str| {
        text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']).to_owned().into()
    };
    if let Some(text) = given(ROOT_PASSWORD) {
        return Some(password(text));
    }
    let path = given(ROOT_PASSWORD_FILE)?;
    let bytes = std::fs::read(path).map_err(|error| go_values::io_reason(&error));
    Some(bytes.and_then(|bytes| Ok(crate::yaml::utf8(&bytes)?.into_owned())).map_or_else(
        |reason| {
            let text = format!("cannot read {path}, which {ROOT_PASSWORD_FILE} names: {reason}");
            RootPassword::unreadable(text)
        },
        |text| password(&text),
    ))
}

/// Sets the flags that are still at their default from `environment`.
///
/// An empty variable counts as not there.
///
/// # Errors
/// [`EnvironmentError`]: the first shadowed variable, else the last invalid value.
pub fn apply(environment: &Environment, values: &mut Values) -> Result<(), EnvironmentError> {
    let mut environment = environment.clone();
    if let Some(value) = environment.remove("ETCD_VERSION").filter(|value| !value.is_empty()) {
        warn!(key = "ETCD_VERSION", value, "cannot set special environment variable");
    }
    let mut flags: Vec<&Flag> = flags::all().collect();
    flags.sort_by_key(|flag| flag.name);
    let mut failure = None;
    for flag in flags {
        let variable = flag.variable();
        match environment.get(&variable) {
            Some(_) if values.is_set(flag.name) => {
                return Err(EnvironmentError::Shadowed { variable });
            }
            Some(value) if !value.is_empty() => {
                let value = value.clone();
                environment.remove(&variable);
                if let Err(error) = use_variable(flag, variable, value, values) {
                    failure = Some(error);
                }
            }
            _ => {
                if let Err(error) = use_default(flag, &variable, &environment, values) {
                    failure = Some(error);
                }
            }
        }
    }
    if let Err(error) = use_base_gates(&environment, values) {
        failure = Some(error);
    }
    environment.retain(|name, _| name != ROOT_PASSWORD && name != ROOT_PASSWORD_FILE);
    for (name, text) in environment {
        let Some(flag) = name.strip_prefix("ETCD_") else { continue };
        match old::successor(&flag.to_ascii_lowercase().replace('_', "-")) {
            Some(_) if text.is_empty() => {}
            Some(successor) => values.add_old(OldSetting { name, successor, text }),
            None => warn!("environment-variable" = name, "unrecognized environment variable"),
        }
    }
    failure.map_or(Ok(()), Err)
}

/// Warns that a config file takes the place of [`BASE_GATES`].
pub fn warn_of_unused_gates(environment: &Environment) {
    if environment.get(BASE_GATES).is_some_and(|list| !list.is_empty()) {
        warn!("{BASE_GATES} has no effect with a config file: use its key feature-gates");
    }
}

/// Switches the gates of [`BASE_GATES`] that `--feature-gates` does not name.
fn use_base_gates(environment: &Environment, values: &mut Values) -> Result<(), EnvironmentError> {
    let Some(list) = environment.get(BASE_GATES) else { return Ok(()) };
    let invalid = |reason| EnvironmentError::InvalidValue {
        variable: BASE_GATES.to_owned(),
        value: list.clone(),
        reason,
    };
    let missing =
        values.gates().inherited_from(&FeatureGates::default().with(list).map_err(invalid)?);
    let flag = flags::find("feature-gates").expect("a flag of the table");
    use_variable(flag, BASE_GATES.to_owned(), missing, values)
}

/// Sets a flag that neither an argument nor `variable` sets, if there is a default for it.
fn use_default(
    flag: &Flag,
    variable: &str,
    environment: &Environment,
    values: &mut Values,
) -> Result<(), EnvironmentError> {
    let name = variable.replacen("ETCD_", DEFAULT_PREFIX, 1);
    match environment.get(&name) {
        Some(value) if !value.is_empty() && !values.is_set(flag.name) => {
            use_variable(flag, name, value.clone(), values)
        }
        _ => Ok(()),
    }
}

fn use_variable(
    flag: &Flag,
    variable: String,
    value: String,
    values: &mut Values,
) -> Result<(), EnvironmentError> {
    if let Err(reason) = values.set(flag, &value, ValueOrigin::Given) {
        return Err(EnvironmentError::InvalidValue { variable, value, reason });
    }
    let shown = if flag.is_secret() { "***" } else { &value };
    info!(
        "variable-name" = variable,
        "variable-value" = shown,
        "recognized and used environment variable"
    );
    Ok(())
}
