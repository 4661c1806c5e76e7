//! Tells `etchedutl migrate` what a start on etcd's data would make of a file with settings.
//!
//! The settings go through the same steps as in a start. Nothing is written, and no log or port is opened.

mod file;

use std::fmt::{Debug, Write as _};
use std::path::Path;
use std::sync::mpsc::{Sender, channel};

use etched_cli::settings_review::{MemberSettings, Review, Reviewer};
use etched_server::Gate;
use tracing::field::Field;
use tracing::{Event, Level, Metadata, Subscriber, span};

use crate::flags::{self, Group};
use crate::old_settings::{self, Data};
use crate::settings::{Settings, logging};
use crate::values::Values;
use crate::{arguments, command, environment, feature_gates};
use file::Invocation;

/// The functions for [`etched_cli::settings_review::REVIEWER`].
pub const REVIEWER: Reviewer = Reviewer { review, own_settings: || own_settings(None) };

fn review(path: &Path) -> Result<Review, String> {
    let invocation = file::read(path)?;
    let (mut review, (sender, warnings)) = (Review::default(), channel());
    let checked =
        tracing::subscriber::with_default(Warnings(sender), || check(&invocation, &mut review));
    review.refused.extend(checked.err());
    review.notes.extend(warnings.try_iter());
    Ok(review)
}

fn check(invocation: &Invocation, review: &mut Review) -> Result<(), String> {
    let mut values = Values::default();
    let words = arguments::parse(&invocation.arguments, &mut values);
    if let Some(word) = words.map_err(|error| error.to_string().replace('\n', "; "))?.first() {
        return Err(format!("{word:?} is not a valid flag"));
    }
    let has_config_file = !values.text("config-file").is_empty()
        || environment::config_file(&invocation.environment).is_some();
    let gathered = command::gather(values, &invocation.environment);
    let mut values = gathered.map_err(|error| error.to_string())?;
    review.own = own_settings(Some(&values));
    let serves_v2 = old_settings::asks_for_v2(values.clone());
    old_settings::translate(&mut values, Data::Etcd, |_, _| Ok(()))?;
    let settings = logging(&values).and_then(|logging| Settings::new(&values, logging));
    let config = settings.map_err(|error| error.to_string())?.config;
    review.refused.extend(etched_server::refused_certificates(&config));
    review.member = Some(MemberSettings {
        wal_dir: config.wal_dir,
        has_config_file,
        serves_v2,
        quota_bytes: config.quota_bytes,
        timing: (config.heartbeat_interval, config.election_timeout),
        data_dir: Some(config.data_dir).filter(|_| !values.text("data-dir").is_empty()),
    });
    Ok(())
}

/// The flags and gates that etcd refuses: those that `values` set, or all.
fn own_settings(values: Option<&Values>) -> Vec<String> {
    let flags = flags::all().filter(|flag| flag.group == Group::Audit);
    let flags = flags.filter(|flag| values.is_none_or(|values| values.is_set(flag.name)));
    let named =
        values.map(|values| feature_gates::FeatureGates::default().missing_of(&values.gates()));
    let gates = Gate::ALL
        .iter()
        .filter(|gate| !gate.is_of_etcd())
        .map(|gate| gate.name())
        .filter(|gate| named.as_ref().is_none_or(|named| named.contains(&format!("{gate}="))));
    flags.map(|flag| format!("--{}", flag.name)).chain(gates.map(str::to_owned)).collect()
}

/// Sends each warning as a line.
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
