//! Gives the settings of etcd 3.4 to 3.6 their effect, with one warning for each.
//!
//! A setting of today wins over the old one that it replaces. An old setting is refused only if its value is invalid, or
//! if it asks for something that the server would then not do.

use std::path::{Path, PathBuf};

use etched_cli::go_values::{parse_bool, quote};
use etched_server::{Offline, store_file};
use tracing::warn;

use crate::feature_gates::FeatureGates;
use crate::flags::old::{OldSetting, Successor};
use crate::flags::{self, Flag};
use crate::values::{ValueOrigin, Values, default_of};

/// Values that only an older etcd accepts for a flag of today, and why they have no effect.
const OLD_VALUES: [(&str, &str, &str); 3] = [
    ("logger", "capnslog", "the log has the format of zap"),
    ("discovery-fallback", "proxy", "there is no v2 discovery"),
    ("v2-deprecation", "not-yet", "there is no v2 store"),
];

/// Whose data the member starts with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Data {
    None,
    Etcd,
    Etched,
}

impl Data {
    /// Looks into the data directory that the values name.
    pub(crate) fn of(values: &Values) -> Self {
        let data_dir = match values.text("data-dir") {
            "" => PathBuf::from(format!("{}.etcd", values.text("name"))),
            given => Path::new(given).to_owned(),
        };
        match Offline::is_store(&store_file(&data_dir)) {
            Ok(true) => Self::Etched,
            Ok(false) => Self::Etcd,
            Err(_) => Self::None,
        }
    }
}

/// Replaces the old settings among `values` by those of today.
///
/// # Errors
/// The first refused setting, and the reason.
pub(crate) fn translate(values: &mut Values, data: Data) -> Result<(), String> {
    for old in values.take_old() {
        let effect = match apply(&old, values, data) {
            Ok(effect) => effect,
            // etcd 3.7 and earlier releases of etched ignore such variables and keys. A member that has run must go on.
            Err(reason) if data == Data::Etched && !old.written.starts_with('-') => {
                format!("it has no effect: {reason}")
            }
            Err(reason) => return Err(format!("{}: {reason}", old.written)),
        };
        warn!("{} is a setting of an older etcd; {effect}", old.written);
    }
    for (name, old, why) in OLD_VALUES {
        if values.text(name) == old {
            values.put(flag(name), default_of(flag(name)), ValueOrigin::Default);
            warn!("{name}={old} is a setting of an older etcd; it has no effect: {why}");
        }
    }
    Ok(())
}

fn flag(name: &str) -> &'static Flag {
    flags::find(name).expect("a flag of the table")
}

/// Sets the successor, and describes the effect.
fn apply(old: &OldSetting, values: &mut Values, data: Data) -> Result<String, String> {
    let text = old.text.as_str();
    let is_on = || parse_bool(text).map_err(|_| format!("invalid boolean value {}", quote(text)));
    let no_effect = |why: &str| Ok(format!("it has no effect: {why}"));
    let (now, text) = match old.successor {
        Successor::Flag(now) => (now, text),
        Successor::Debug if is_on()? => (flag("log-level"), "debug"),
        Successor::Debug => return no_effect("--log-level chooses the level"),
        Successor::Gate(gate) => {
            let wanted = FeatureGates::default().with(&format!("{gate}={}", is_on()?));
            return match values.gates().missing_of(&wanted.expect("a gate of the table")).as_str() {
                "" => no_effect(&format!("the feature gate {gate} is set too")),
                switch => set(values, flag("feature-gates"), switch),
            };
        }
        Successor::Nothing(why) => return no_effect(why),
        Successor::V2Api | Successor::V2Proxy
            if matches!(text, "" | "off") || is_on() == Ok(false) =>
        {
            return no_effect("there is no v2 API");
        }
        // Charts set this variable for applications that use only v3, and etcd 3.7 and earlier releases of etched ignore it.
        Successor::V2Api if !old.written.starts_with('-') => {
            return no_effect("etched does not serve the v2 API");
        }
        Successor::V2Api | Successor::V2Proxy => {
            return Err(
                "etched does not serve the v2 API. If no client needs it, remove this setting"
                    .into(),
            );
        }
        Successor::V2Discovery if text.is_empty() || data != Data::None => {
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
    if values.is_set(now.name) {
        return no_effect(&format!("{} is set too", now.name));
    }
    set(values, now, text)
}

fn set(values: &mut Values, now: &Flag, text: &str) -> Result<String, String> {
    let set = values.set(now, text, ValueOrigin::Given);
    set.map_err(|reason| format!("invalid value {}: {reason}", quote(text)))?;
    Ok(format!("it counts as --{}={text}", now.name))
}
