//! Predicts for `etchedutl migrate` how the server would handle a settings file when it starts on etcd's data.
//!
//! The settings go through the same steps as at startup. Nothing is written, and no log or port is opened.

mod compose;
mod effective;
mod file;
mod findings;
mod invocation;
#[cfg(test)]
mod tests;
mod unit;
mod variables;
mod words;

use std::fmt::{Debug, Write as _};
use std::path::Path;
use std::sync::mpsc::{Sender, channel};

use etched_datadir::takeover::{MoveStep, MoveVerdict};
use etched_settings::{Config, Gate};
use tracing::field::Field;
use tracing::{Event, Level, Metadata, Subscriber, span};

use crate::flags::{self, Group};
use crate::old_etcd_settings::{self, ExistingData};
use crate::settings::{Logging, Settings, logging};
use crate::values::Values;
use crate::{arguments, environment, sources};
pub use effective::{config_of_service, config_of_variables};
use etched_logging::Output;
pub use findings::{Directory, MemberSettings, Review};
use invocation::Invocation;
pub use variables::read_text;

/// The server's check of an etcd data directory, its certificates and its peers.
pub type MoveCheck = fn(&Config, MoveStep) -> MoveVerdict;

/// Returns the names of all settings that only etched accepts.
pub fn all_etched_only_settings() -> Vec<String> {
    etched_only_settings(None)
}

/// Reviews the settings in the file at `path`, or the default settings if `path` is `None`. With a
/// `directory`, also runs the given check on it.
///
/// # Errors
/// Fails if the file cannot be read, or if the complete settings cannot be determined from it.
pub fn review(
    path: Option<&Path>,
    directory: Option<(&Directory, MoveCheck)>,
) -> Result<Review, String> {
    let (sender, warnings) = channel();
    let mut review = tracing::subscriber::with_default(Warnings(sender), || {
        let invocations = path.map_or_else(|| Ok(vec![Invocation::default()]), file::read);
        invocations.map(|invocations| check_all(&invocations, directory))
    })?;
    if path.is_none() {
        review.member = None;
        return Ok(review);
    }
    for warning in warnings.try_iter() {
        if !review.notes.contains(&warning) {
            review.notes.push(warning);
        }
    }
    Ok(review)
}

/// Reviews all invocations. A Compose file can define several members, and `directory` may belong to any of them, so
/// the settings of every member must pass.
fn check_all(invocations: &[Invocation], directory: Option<(&Directory, MoveCheck)>) -> Review {
    let mut combined = Review::default();
    for invocation in invocations {
        let mut review = Review::default();
        let checked = check(invocation, directory, &mut review);
        let service = invocation.service.as_ref();
        let prefix = service.map(|name| format!("service {name}: ")).unwrap_or_default();
        let refused = review.refused.into_iter().chain(checked.err());
        combined.refused.extend(refused.map(|reason| format!("{prefix}{reason}")));
        combined.lockouts.extend(review.lockouts.iter().map(|reason| format!("{prefix}{reason}")));
        review.etched_only.retain(|name| !combined.etched_only.contains(name));
        combined.etched_only.extend(review.etched_only);
        combined.condition = combined.condition.or(review.condition);
        combined.member =
            combined.member.into_iter().chain(review.member).reduce(|first, next| MemberSettings {
                data_dir: None,
                wal_dir: None,
                has_root_password: first.has_root_password || next.has_root_password,
                serves_v2: first.serves_v2 || next.serves_v2,
                quota_bytes: first.quota_bytes.into_iter().chain(next.quota_bytes).min(),
                ..first
            });
    }
    combined
}

fn check(
    invocation: &Invocation,
    directory: Option<(&Directory, MoveCheck)>,
    review: &mut Review,
) -> Result<(), String> {
    let mut values = Values::default();
    let words = arguments::parse(&invocation.arguments, &mut values);
    if let Some(word) = words.map_err(|error| error.to_string().replace('\n', "; "))?.first() {
        return Err(format!("{word:?} is not a valid flag"));
    }
    let has_config_file = !values.text("config-file").is_empty()
        || environment::config_file(&invocation.environment).is_some();
    let merged = sources::merge_sources(values, &invocation.environment);
    let mut values = merged.map_err(|error| error.to_string())?;
    review.etched_only = etched_only_settings(Some(&values));
    let serves_v2 = old_etcd_settings::enables_v2(values.clone());
    old_etcd_settings::translate(&mut values, ExistingData::Etcd, |_, _| Ok(()))?;
    let settings = logging(&values).and_then(|logging| Settings::new(&values, logging));
    let Settings { config, logging, .. } = settings.map_err(|error| error.to_string())?;
    review.refused.extend(missing_log_directory(invocation, &logging));
    review.lockouts = lockouts(&config);
    if let Some((directory, check_move)) = directory {
        let Directory { data_dir, wal_dir, is_copy } = directory.clone();
        // The members in a Compose file communicate on a private network, so they cannot be queried from here.
        let is_unreachable = is_copy || invocation.service.is_some();
        let step = if is_unreachable { MoveStep::Rehearsal } else { MoveStep::Check };
        let verdict = check_move(&Config { data_dir, wal_dir, ..config.clone() }, step);
        review.refused.extend(verdict.refused);
        review.condition = verdict.condition;
    }
    review.member = Some(MemberSettings {
        wal_dir: config
            .wal_dir
            .map(|dir| if invocation.shares_path(&dir) { dir } else { "WAL_DIR".into() }),
        has_gates_variable: invocation.environment.contains_key("ETCD_FEATURE_GATES"),
        has_config_file,
        has_root_password: environment::has_root_password(&invocation.environment),
        serves_v2,
        quota_bytes: config.quota_bytes,
        timing: (config.heartbeat_interval, config.election_timeout),
        data_dir: Some(config.data_dir)
            .filter(|dir| !values.text("data-dir").is_empty() && invocation.shares_path(dir)),
    });
    Ok(())
}

/// Reports the client and peer TLS listeners that require client certificates but have no trusted CA.
fn lockouts(config: &Config) -> Vec<String> {
    let for_clients = [&config.client, &config.client_http, &config.metrics];
    let clients_use_tls = for_clients.into_iter().flatten().any(|address| address.secure);
    let peers_use_tls = config.peer.iter().any(|address| address.secure);
    let mut lockouts = Vec::new();
    for (side, prefix, info, uses_tls) in [
        ("clients", "", &config.client_tls.info, clients_use_tls),
        ("members", "peer-", &config.peer_tls.info, peers_use_tls),
    ] {
        // Without certificate files, the certificate is auto-generated and the other TLS settings are ignored.
        if uses_tls && !info.is_empty() && info.client_cert_auth && info.trusted_ca_file.is_none() {
            lockouts.push(format!(
                "etched would refuse all {side} that use TLS: --{prefix}client-cert-auth needs \
                 --{prefix}trusted-ca-file, because etched does not use the CAs of the system for it"
            ));
        }
    }
    lockouts
}

/// Reports a missing log directory. The server creates a log file, but creates its directory only if rotation is
/// enabled.
fn missing_log_directory(invocation: &Invocation, logging: &Logging) -> Option<String> {
    logging.outputs.iter().find_map(|output| {
        let Output::File(path) = output else { return None };
        let dir = path
            .parent()
            .filter(|dir| dir.is_absolute() && !invocation.is_pod && invocation.shares_path(dir))?;
        (logging.rotation.is_none() && matches!(dir.try_exists(), Ok(false)))
            .then(|| format!("--log-outputs: the directory {} is missing", dir.display()))
    })
}

/// Returns the flags and gates that etcd rejects: those set in `values`, or all of them if `values` is `None`.
fn etched_only_settings(values: Option<&Values>) -> Vec<String> {
    let flags = flags::all().filter(|flag| flag.group == Group::Audit);
    let flags = flags.filter(|flag| values.is_none_or(|values| values.is_set(flag.name)));
    let gates = Gate::ALL.iter().filter(|gate| !gate.is_of_etcd());
    let gates = gates.filter(|gate| values.is_none_or(|values| values.gates().is_explicit(**gate)));
    flags
        .map(|flag| format!("--{}", flag.name))
        .chain(gates.map(|gate| gate.name().to_owned()))
        .collect()
}

/// A `tracing` subscriber that sends each warning to a channel as one line.
struct Warnings(Sender<String>);

impl Subscriber for Warnings {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() == Level::WARN
    }

    fn event(&self, event: &Event<'_>) {
        let mut line = String::new();
        event.record(&mut |field: &Field, value: &dyn Debug| {
            let _ = match field.name() {
                "message" => write!(line, "{value:?}"),
                name => write!(line, "; {name} {value:?}"),
            };
        });
        let _ = self.0.send(line);
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}
