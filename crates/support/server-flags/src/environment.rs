//! Reads settings from `ETCD_` environment variables, for flags that are not on the command line.
//!
//! As in etcd, setting both a flag and its variable is a fatal error, because one of the two is a mistake. Unknown
//! variables cause a warning that omits the value, which may be a secret. The root password has a variable but no flag,
//! because any user on a machine can read process arguments.
//!
//! A container image sets its defaults in variables such as `ETCHED_DEFAULT_DATA_DIR`, which arguments and `ETCD_`
//! variables override. If the image used arguments or `ETCD_` variables instead, they would conflict with the user's.

use std::collections::BTreeMap;
use std::fmt;

use etched_settings::{JoinSecret, RootPassword};
use tracing::{info, warn};

use crate::feature_gates::FeatureGates;
use crate::flags::old_etcd::{self, OldSetting};
use crate::flags::{self, Flag};
use crate::text::{decode, decode_lossy};
use crate::values::{ValueOrigin, Values};
use etched_command_line::go_values::{self, ValueError, quote};

/// The variables for the root password and for a file that contains it. Bitnami's etcd image uses the same names.
const ROOT_PASSWORD: &str = "ETCD_ROOT_PASSWORD";
const ROOT_PASSWORD_FILE: &str = "ETCD_ROOT_PASSWORD_FILE";

/// The prefix that replaces `ETCD_` in a variable that only sets a default.
const DEFAULT_PREFIX: &str = "ETCHED_DEFAULT_";

/// The variable for feature gates that apply in addition to `--feature-gates`. It lets a deployment manifest set gates
/// while the flag remains available to the manifest's users. etcd ignores this variable, but would reject an unknown
/// gate in the flag.
const BASE_GATES: &str = "ETCHED_FEATURE_GATES";

/// The environment, sorted by name.
pub type Environment = BTreeMap<String, String>;

/// An error in the environment variables that prevents startup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EnvironmentError {
    /// A flag is set both on the command line and by its environment variable.
    Shadowed {
        /// The variable.
        variable: String,
    },
    /// A variable's value cannot be parsed.
    InvalidValue {
        /// The variable.
        variable: String,
        /// The variable's value.
        value: String,
        /// Why the value is invalid.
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

/// Returns the secret that a member needs to join with the `AutoJoin` feature gate. Surrounding whitespace and a byte
/// order mark are stripped, because Kubernetes fills variables from files.
pub fn join_secret(environment: &Environment) -> Option<JoinSecret> {
    let secret = decode_lossy(environment.get("ETCHED_JOIN_SECRET")?);
    let secret = secret.trim();
    (!secret.is_empty()).then(|| JoinSecret::new(secret))
}

/// Returns the path in `ETCD_CONFIG_FILE`, if it is set.
pub fn config_file(environment: &Environment) -> Option<&str> {
    environment.get("ETCD_CONFIG_FILE").map(String::as_str).filter(|path| !path.is_empty())
}

/// Returns the root password, if one is set. Unlike other variables, the password variables apply even with a config
/// file, because ignoring them would leave the data unprotected.
pub fn root_password(environment: &Environment) -> Option<RootPassword> {
    let non_empty = |name| environment.get(name).filter(|value| !value.is_empty());
    // Strip a trailing newline or a byte order mark that an editor may have added. They are stripped from the variable
    // as well as from the file, because Kubernetes populates variables from files.
    let password = |text: &str| text.trim_end_matches(['\r', '\n']).to_owned().into();
    if let Some(text) = non_empty(ROOT_PASSWORD) {
        return Some(password(&decode_lossy(text)));
    }
    let path = non_empty(ROOT_PASSWORD_FILE)?;
    let bytes = std::fs::read(path).map_err(|error| go_values::io_reason(&error));
    Some(bytes.and_then(|bytes| Ok(password(&decode(&bytes)?))).unwrap_or_else(|reason| {
        let text = format!("cannot read {path}, which {ROOT_PASSWORD_FILE} names: {reason}");
        RootPassword::unreadable(text)
    }))
}

/// Whether [`root_password`] returns a password. Reads no file.
pub(crate) fn has_root_password(environment: &Environment) -> bool {
    let is_set = |name| environment.get(name).is_some_and(|value| !value.is_empty());
    is_set(ROOT_PASSWORD) || is_set(ROOT_PASSWORD_FILE)
}

/// Applies `environment` to the flags that are still at their defaults.
///
/// An empty variable is treated as unset.
///
/// # Errors
/// [`EnvironmentError`] for the first shadowed variable or, if there is none, the last invalid value.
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
        match old_etcd::successor(&flag.to_ascii_lowercase().replace('_', "-")) {
            Some(_) if text.is_empty() => {}
            Some(successor) => values.add_old(OldSetting { name, successor, text }),
            None => warn!("environment-variable" = name, "unrecognized environment variable"),
        }
    }
    failure.map_or(Ok(()), Err)
}

/// Warns that [`BASE_GATES`] is ignored because a config file is in use.
pub fn warn_of_unused_gates(environment: &Environment) {
    if environment.get(BASE_GATES).is_some_and(|list| !list.is_empty()) {
        warn!("{BASE_GATES} has no effect with a config file: use its key feature-gates");
    }
}

/// Applies the gates in [`BASE_GATES`] that `--feature-gates` does not set.
fn use_base_gates(environment: &Environment, values: &mut Values) -> Result<(), EnvironmentError> {
    let Some(list) = environment.get(BASE_GATES) else { return Ok(()) };
    let invalid = |reason| EnvironmentError::InvalidValue {
        variable: BASE_GATES.to_owned(),
        value: list.clone(),
        reason,
    };
    let missing =
        values.gates().inherited_from(&FeatureGates::default().with(list).map_err(invalid)?);
    let flag = flags::find("feature-gates").expect("the flag is in the flag table");
    use_variable(flag, BASE_GATES.to_owned(), missing, values)
}

/// Applies the flag's `ETCHED_DEFAULT_` variable, unless an argument or `variable` has already set the flag.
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
    let displayed = if flag.is_secret() { "***" } else { &value };
    info!(
        "variable-name" = variable,
        "variable-value" = displayed,
        "recognized and used environment variable"
    );
    Ok(())
}
