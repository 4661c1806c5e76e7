//! Determines the settings with which a member would start on another machine, for `etchedutl cluster`.
//!
//! All input is text from that machine. No path in it is opened here.

use std::collections::BTreeMap;
use std::path::Path;

use etched_settings::{AuditLog, Config};

use super::invocation::Invocation;
use super::{unit, variables};
use crate::old_etcd_settings::{self, ExistingData};
use crate::settings::{Settings, logging};
use crate::values::Values;
use crate::{arguments, environment, sources};

/// Separates the unit and its environment files. The rest of the line is the file's path.
const FILE_MARK: &str = "\n# ENVIRONMENT FILE ";

/// Returns the settings of a systemd service. `text` is the output of `systemctl cat`, followed by each environment
/// file below a line `# ENVIRONMENT FILE PATH`.
///
/// # Errors
/// Why the settings cannot be determined, or why the server would refuse them.
pub fn config_of_service(text: &str) -> Result<Config, String> {
    let text = text.replace("\r\n", "\n");
    let mut parts = text.split(FILE_MARK);
    let unit = parts.next().unwrap_or_default();
    let files: BTreeMap<_, _> =
        parts.map(|part| part.split_once('\n').unwrap_or((part, ""))).collect();
    let load = |path: &Path, _| {
        let text = path.to_str().and_then(|path| files.get(path));
        let variables = text.and_then(|text| variables::parse_like_systemd(text));
        variables.ok_or_else(|| format!("cannot read the variables in {}", path.display()))
    };
    config(&unit::read_printed(unit, &load)?)
}

/// Returns the settings that the lines `NAME=value` give.
///
/// # Errors
/// Why the server would refuse them.
pub fn config_of_variables(text: &str) -> Result<Config, String> {
    let environment = variables::parse(text).ok_or("a line is not NAME=value")?;
    config(&Invocation { environment, ..Invocation::default() })
}

fn config(invocation: &Invocation) -> Result<Config, String> {
    let mut values = Values::default();
    arguments::parse(&invocation.arguments, &mut values).map_err(|error| error.to_string())?;
    if !values.text("config-file").is_empty()
        || environment::config_file(&invocation.environment).is_some()
    {
        return Err("the server has a config file, so it ignores /etc/etched.env".to_owned());
    }
    let merged = sources::merge_sources(values, &invocation.environment);
    let mut values = merged.map_err(|error| match error {
        sources::SourceError::Environment(environment::EnvironmentError::Shadowed { variable }) => {
            format!("{variable} is set, and the unit has the same setting as a flag")
        }
        error => error.to_string(),
    })?;
    // The most lenient case, so that a member which starts with old settings is never reported as refusing them.
    old_etcd_settings::translate(&mut values, ExistingData::Etcd, |_, _| Ok(()))?;
    let settings = logging(&values).and_then(|logging| Settings::new(&values, logging));
    let Settings { config, logging, .. } = settings.map_err(|error| error.to_string())?;
    let audit = logging.audit.map(|options| {
        options.excluded.into_iter().fold(AuditLog::new(std::io::sink()), AuditLog::exclude)
    });
    Ok(Config { audit, ..config })
}
