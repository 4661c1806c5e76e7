//! Translates settings of etcd 3.4 to 3.6 to their current equivalents, with one warning for each.
//!
//! A current setting overrides the old one that it replaces. An old flag is rejected if its value is invalid, or if it
//! requests something that the server would not do.
//!
//! etcd 3.7 and earlier etched releases ignore old variables and config keys. An old variable or key that would prevent
//! startup is therefore ignored here too. The exceptions are the settings for the v2 proxy and v2 discovery. These are
//! rejected whenever etcd 3.5 would use them, because the server would otherwise behave differently from etcd 3.5.
//!
//! The old variable or key that disables the check of peer addresses is rejected too. Applying it would admit peers
//! that etcd 3.7 refuses, and ignoring it would lock out peers that etcd 3.6 admits.
//!
//! Old variables and config keys for logging are also ignored. etcd has ignored them since 3.5, so they are usually
//! forgotten leftovers.

use std::path::{Path, PathBuf};

use etched_command_line::go_values::{parse_bool, quote};
use etched_datadir::offline::{Offline, store_file};
use tracing::dispatcher::{self, Dispatch};
use tracing::subscriber::NoSubscriber;
use tracing::warn;

use crate::flags::old_etcd::{OldSetting, Successor};
use crate::flags::{self, Flag};
use crate::settings::{Settings, logging};
use crate::values::{ValueOrigin, Values, default_value};

/// Obsolete values of flags that still exist, as `(flag, value, why it has no effect)`.
const OLD_VALUES: [(&str, &str, &str); 3] = [
    ("logger", "capnslog", "the log has the format of zap"),
    ("discovery-fallback", "proxy", "there is no v2 discovery"),
    ("v2-deprecation", "not-yet", "there is no v2 store"),
];

/// Which server wrote the existing data directory, if there is one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExistingData {
    None,
    Etcd,
    Etched,
}

impl ExistingData {
    /// Inspects the configured data directory.
    pub fn detect(values: &Values) -> Self {
        let data_dir = match values.text("data-dir") {
            "" => PathBuf::from(format!("{}.etcd", values.text("name"))),
            configured => Path::new(configured).to_owned(),
        };
        match Offline::is_store(&store_file(&data_dir)) {
            Ok(true) => Self::Etched,
            Ok(false) => Self::Etcd,
            Err(_) => Self::None,
        }
    }
}

/// A function that checks whether this machine supports the value that the named flag has in the given values.
pub type SettingCheck = fn(&str, &Values) -> Result<(), String>;

/// Replaces the old settings in `values` with their current equivalents.
///
/// # Errors
/// The first rejected setting, and the reason.
pub fn translate(
    values: &mut Values,
    data: ExistingData,
    check: SettingCheck,
) -> Result<(), String> {
    for (name, old, reason) in OLD_VALUES {
        if values.text(name) == old {
            values.put(flag(name), default_value(flag(name)), ValueOrigin::Default);
            warn!("{name}={old} is a setting of an older etcd; it has no effect: {reason}");
        }
    }
    // An empty mode is accepted only without a retention. With a retention, it is unclear whether the user wants
    // compaction, so an empty mode remains an error.
    let mode = flag("auto-compaction-mode");
    if values.text(mode.name).is_empty()
        && matches!(values.text("auto-compaction-retention"), "" | "0")
        && data != ExistingData::None
    {
        values.put(mode, default_value(mode), ValueOrigin::Default);
        warn!("an empty {} is a setting of an older etcd; nothing is compacted", mode.name);
    }
    for old in values.take_old() {
        if !old.is_flag() && disables_peer_check(&old, values) {
            return Err(format!(
                "{}: etcd 3.7 ignores this setting, which disables a check of peer certificates. Remove it. If the \
                 members need it, set ETCD_PEER_SKIP_CLIENT_SAN_VERIFICATION=true instead, or \
                 skip-client-san-verification in the section peer-transport-security of a config file",
                old.name
            ));
        }
        let effect =
            if old.is_flag() || (data == ExistingData::None && replaces_bootstrap(&old, values)) {
                apply(&old, values, data).map_err(|reason| format!("{}: {reason}", old.name))?
            } else {
                // Suppress warnings during the trial validation, because startup logs the same warnings again.
                let quiet = Dispatch::new(NoSubscriber::new());
                dispatcher::with_default(&quiet, || apply_if_valid(&old, values, data, check))
                    .unwrap_or_else(|reason| format!("it has no effect: {reason}"))
            };
        warn!("{} is a setting of an older etcd; {effect}", old.name);
    }
    Ok(())
}

/// Whether this setting would admit peers whose certificates do not match their addresses.
fn disables_peer_check(old: &OldSetting, values: &Values) -> bool {
    let skip = flag("peer-skip-client-san-verification");
    old.successor == Successor::Flag(skip)
        && parse_bool(&old.text) == Ok(true)
        && !values.is_set(skip.name)
        && !values.text("peer-trusted-ca-file").is_empty()
        && values.urls("listen-peer-urls").iter().any(|url| url.scheme().is_tls())
}

/// Whether this setting would make etcd 3.5 run as a proxy or use v2 discovery when it has no data. etcd 3.5 rejects a
/// `proxy` value that it does not know, and rejects `discovery` combined with another source of members. Such settings
/// can therefore only be unused leftovers.
fn replaces_bootstrap(old: &OldSetting, values: &Values) -> bool {
    let is_set = |name: &&str| values.is_set(name) && !values.text(name).is_empty();
    match old.successor {
        Successor::V2Proxy => matches!(old.text.as_str(), "on" | "readonly"),
        Successor::V2Discovery => {
            !["initial-cluster", "discovery-srv", "discovery-token"].iter().any(is_set)
        }
        _ => false,
    }
}

/// Like [`apply`], but fails and leaves `values` unchanged if the setting would cause a new startup error.
fn apply_if_valid(
    old: &OldSetting,
    values: &mut Values,
    data: ExistingData,
    check: SettingCheck,
) -> Result<String, String> {
    let mut changed = values.clone();
    let effect = apply(old, &mut changed, data)?;
    if let Some(reason) = validation_error(&changed)
        && validation_error(values).as_ref() != Some(&reason)
    {
        return Err(reason);
    }
    if let Successor::Flag(new_flag) = old.successor
        && !values.is_set(new_flag.name)
    {
        // With a limit below 1, the member could not join a cluster that has a learner.
        if new_flag.name == "max-learners" && changed.signed(new_flag.name) < 1 {
            return Err("it would allow no learner".to_owned());
        }
        check(new_flag.name, &changed)?;
    }
    *values = changed;
    Ok(effect)
}

/// Whether an older etcd would serve the v2 API with these values.
pub fn enables_v2(mut values: Values) -> bool {
    let is_on =
        |old: &OldSetting| old.successor == Successor::V2Api && parse_bool(&old.text) == Ok(true);
    values.take_old().iter().any(is_on)
}

fn validation_error(values: &Values) -> Option<String> {
    let settings = logging(values).and_then(|logging| Settings::new(values, logging));
    settings.err().map(|refused| refused.to_string())
}

fn flag(name: &str) -> &'static Flag {
    flags::find(name).expect("the flag is in the flag table")
}

/// Applies an old setting to its replacement, and returns a description of the effect.
fn apply(old: &OldSetting, values: &mut Values, data: ExistingData) -> Result<String, String> {
    let text = old.text.as_str();
    let is_on = || parse_bool(text).map_err(|_| format!("invalid boolean value {}", quote(text)));
    let no_effect = |reason: &str| Ok(format!("it has no effect: {reason}"));
    let (new_flag, text) = match old.successor {
        Successor::Flag(new_flag) => (new_flag, text),
        Successor::LogOutput if old.is_flag() => (flag("log-outputs"), text),
        Successor::LogOutput => return no_effect("--log-outputs chooses the outputs"),
        Successor::Debug if old.is_flag() && is_on()? => (flag("log-level"), "debug"),
        Successor::Debug => return no_effect("--log-level chooses the level"),
        Successor::Gate(gate) => {
            let name = gate.name();
            let switch = format!("{name}={}", is_on()?);
            if values.gates().is_explicit(gate) {
                return no_effect(&format!("the feature gate {name} is set too"));
            }
            return set(values, flag("feature-gates"), &switch);
        }
        Successor::NoEffect(reason) => return no_effect(reason),
        Successor::V2Api | Successor::V2Proxy
            if matches!(text, "" | "off") || is_on() == Ok(false) =>
        {
            return no_effect("there is no v2 API");
        }
        Successor::V2Api | Successor::V2Proxy => {
            return Err(
                "etched does not serve the v2 API. If no client needs it, remove this setting"
                    .into(),
            );
        }
        Successor::V2Discovery if text.is_empty() || data != ExistingData::None => {
            return no_effect("there is no v2 discovery, and a member with data needs none");
        }
        Successor::V2Discovery => {
            return Err(
                "etched has no v2 discovery. Use --initial-cluster, or --discovery-token with \
                        --discovery-endpoints"
                    .into(),
            );
        }
    };
    if values.is_set(new_flag.name) {
        return no_effect(&format!("{} is set too", new_flag.name));
    }
    set(values, new_flag, text)
}

fn set(values: &mut Values, new_flag: &Flag, text: &str) -> Result<String, String> {
    let set = values.set(new_flag, text, ValueOrigin::Given);
    set.map_err(|reason| format!("invalid value {}: {reason}", quote(text)))?;
    Ok(format!("it counts as --{}={text}", new_flag.name))
}
