//! Combines the three sources of settings: arguments, environment variables and the config file.

use etched_settings::Gate;
use tracing::info;

use crate::config_file::{self, ConfigFileError};
use crate::environment::{self, Environment, EnvironmentError};
use crate::values::{Value, ValueOrigin, Values};
use crate::{flags, ignored};

/// Why the sources cannot be combined.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    /// The arguments enable `HoldClusterVersion`, but the config file that replaces them does not.
    #[error(
        "--feature-gates has no effect with a config file: put HoldClusterVersion=true in its key feature-gates"
    )]
    IgnoredHold,
    /// Ignoring a setting would leave the server less protected. Contains the message.
    #[error("{0}")]
    IgnoredProtection(String),
    /// An environment variable is invalid.
    #[error("{0}")]
    Environment(EnvironmentError),
    /// The config file cannot be read, or is invalid.
    #[error("{0}")]
    ConfigFile(ConfigFileError),
}

/// Adds the environment variables to the arguments. A config file replaces both, apart from the CRL files.
///
/// # Errors
/// See [`SourceError`].
pub fn merge_sources(mut values: Values, environment: &Environment) -> Result<Values, SourceError> {
    let path = match values.text("config-file") {
        "" => environment::config_file(environment),
        path => Some(path),
    };
    if let Some(path) = path {
        let mut from_file = config_file::load(path).map_err(SourceError::ConfigFile)?;
        // With a config file, other flags are silently ignored, as in etcd. Ignoring this gate is an error, because the
        // cluster version would then be raised, and would remain raised.
        let holds_version = |values: &Values| values.gates().is_on(Gate::HoldClusterVersion);
        if holds_version(&values) && !holds_version(&from_file) {
            return Err(SourceError::IgnoredHold);
        }
        info!(
            path,
            "loaded server configuration, other configuration command line flags and \
             environment variables will be ignored if provided"
        );
        environment::warn_of_unused_gates(environment);
        add_crl_files(&values, environment, &mut from_file);
        ignored::check(&values, environment, &from_file, true)
            .map_err(SourceError::IgnoredProtection)?;
        return Ok(from_file);
    }
    environment::apply(environment, &mut values).map_err(SourceError::Environment)?;
    ignored::check(&values, environment, &values, false).map_err(SourceError::IgnoredProtection)?;
    Ok(values)
}

/// Takes the CRL files from the arguments or the variables, because a config file has no keys for them.
fn add_crl_files(arguments: &Values, environment: &Environment, values: &mut Values) {
    for flag in flags::all().filter(|flag| flag.name.ends_with("-crl-file")) {
        let from_variable = environment.get(&flag.variable()).map_or("", String::as_str);
        let paths = [arguments.text(flag.name), from_variable];
        if let Some(path) = paths.into_iter().find(|path| !path.is_empty()) {
            info!(flag = flag.name, path, "using a CRL file beside the config file");
            values.put(flag, Value::Text(path.to_owned()), ValueOrigin::Given);
        }
    }
}
