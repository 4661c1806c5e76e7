//! Refuses settings that would be ignored, if the server would then admit someone whom they exclude, or would not
//! encrypt its traffic.
//!
//! ```text
//! flags, variables, stray keys ──> names: which setting is meant? ──> harm: is the effective value weaker? ──> error
//! ```
//! Every flag and variable is compared with the effective values, so this module need not know why one was ignored. A
//! setting that took effect equals the effective value, and passes. Messages contain no values, which may be secrets.

mod harm;
mod names;
#[cfg(test)]
mod tests;

use crate::environment::{self, Environment};
use crate::flags;
use crate::values::Values;
use names::Setting;

/// Compares the `arguments`, the variables and the stray keys of a config file with the `effective` values.
///
/// # Errors
/// A message that names each dangerous setting and its fix.
pub(crate) fn check(
    arguments: &Values,
    environment: &Environment,
    effective: &Values,
    has_config_file: bool,
) -> Result<(), String> {
    let is_harmful = |setting, text: &str| match setting {
        _ if text.is_empty() => false,
        Setting::RootPassword => !environment::has_root_password(environment),
        Setting::ClientNames => harm::admits_other_names(text, effective),
        Setting::Flag(flag) => {
            harm::parse(flag, text).is_some_and(|wanted| harm::is_weaker(effective, flag, &wanted))
        }
    };
    let mut found = Vec::new();
    for flag in flags::all().filter(|flag| arguments.is_set(flag.name)) {
        if harm::is_weaker(effective, flag, arguments.value(flag.name)) {
            found.push((format!("the flag --{}", flag.name), Setting::Flag(flag)));
        }
    }
    for (name, text) in environment {
        let meant = names::of_variable(name).filter(|setting| is_harmful(*setting, text));
        found.extend(meant.map(|setting| (format!("the variable {name}"), setting)));
    }
    for key in &effective.stray_keys {
        let meant = names::of_key(&key.path).filter(|setting| is_harmful(*setting, &key.text));
        found.extend(meant.map(|setting| (format!("the key {}", key.path.join(".")), setting)));
    }
    if found.is_empty() {
        return Ok(());
    }
    let fixes = found
        .iter()
        .map(|(name, setting)| format!("{name} has no effect: {}", fix(*setting, has_config_file)));
    Err(format!(
        "ignoring a security setting would leave the server less protected than it asks for. {}. If you do not \
         want a setting, remove it",
        fixes.collect::<Vec<_>>().join("; ")
    ))
}

fn fix(setting: Setting, has_config_file: bool) -> String {
    let in_file = |key: &str| match key.rsplit_once('.') {
        Some((section, name)) => {
            format!("write {name} in the section {section} of the config file")
        }
        None => format!("write {key} at the top level of the config file"),
    };
    match setting {
        Setting::RootPassword => {
            "set the variable ETCD_ROOT_PASSWORD or ETCD_ROOT_PASSWORD_FILE".to_owned()
        }
        Setting::ClientNames => in_file(crate::config_file::CLIENT_NAMES_KEY),
        Setting::Flag(flag) => match flag.yaml {
            Some(key) if has_config_file => in_file(key),
            _ => format!("set the variable {}, or the flag --{}", flag.variable(), flag.name),
        },
    }
}
