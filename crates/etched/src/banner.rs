//! The startup banner for interactive terminals. It is printed once the server is ready, after the startup log lines.

use std::fmt::{Debug, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, SyncSender};
use std::time::{Duration, Instant};

use tracing::field::Field;
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::Interest;
use tracing::{Dispatch, Event, Level, Metadata, Subscriber};

use crate::help::{ETCD_VERSION, ETCHED_VERSION};
use crate::terminal::print_err;
use etched_command_line::urls::{Url, join};
use etched_server_flags::settings::Settings;
use etched_system::shell_quote;

/// The log message that signals readiness in both etcd and etched. Scripts rely on it too.
const READY: &str = "ready to serve client requests";
/// More lines follow the ready message, so the banner waits until the log has been quiet for this long.
const QUIET_PERIOD: Duration = Duration::from_millis(200);
/// Maximum time that the banner waits for a quiet log.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// Wraps `log` so that `text` is printed once the server is ready, regardless of the log level.
pub(crate) fn when_ready(log: Dispatch, text: String) -> Dispatch {
    // A capacity of one is enough, since further notifications can be dropped while one is pending.
    let (lines, logged) = mpsc::sync_channel(1);
    std::thread::spawn(move || {
        if logged.recv().is_ok() {
            let began = Instant::now();
            while logged.recv_timeout(QUIET_PERIOD).is_ok() && began.elapsed() < WAIT_MAX {}
            print_err(&text);
        }
    });
    Dispatch::new(BannerSubscriber { log, is_ready: AtomicBool::new(false), lines })
}

/// Forwards events to the log. Once [`READY`] has been logged, it also notifies the banner thread of each event.
struct BannerSubscriber {
    log: Dispatch,
    is_ready: AtomicBool,
    lines: SyncSender<()>,
}

fn may_be_ready(metadata: &Metadata<'_>) -> bool {
    metadata.is_event() && *metadata.level() == Level::INFO && metadata.fields().len() == 1
}

impl Subscriber for BannerSubscriber {
    fn register_callsite(&self, metadata: &'static Metadata<'static>) -> Interest {
        if may_be_ready(metadata) {
            Interest::always()
        } else {
            self.log.register_callsite(metadata)
        }
    }

    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        may_be_ready(metadata) || self.log.enabled(metadata)
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::DEBUG)
    }

    fn event(&self, event: &Event<'_>) {
        if self.log.enabled(event.metadata()) {
            self.log.event(event);
        }
        if !self.is_ready.load(Ordering::Relaxed) && may_be_ready(event.metadata()) {
            event.record(&mut |_: &Field, message: &dyn Debug| {
                self.is_ready.fetch_or(format!("{message:?}") == READY, Ordering::Relaxed);
            });
        }
        if self.is_ready.load(Ordering::Relaxed) {
            let _ = self.lines.try_send(());
        }
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

/// Returns the banner, which shows the listen URLs, the data directory and how to stop the server.
pub fn text(settings: &Settings) -> String {
    let Settings { config, urls, .. } = settings;
    let data_dir = std::path::absolute(&config.data_dir);
    let data_dir = data_dir.as_ref().unwrap_or(&config.data_dir).display().to_string();
    let mut text = format!("\n  etched {ETCHED_VERSION}, speaks etcd {ETCD_VERSION}\n\n");
    let mut line = |name: &str, value: &str| {
        if !value.is_empty() {
            let _ = writeln!(text, "  {name:<9} {value}");
        }
    };
    line("clients", &join(&urls.listen_client));
    line("http", &join(&urls.listen_client_http));
    line("metrics", &join(&settings.urls.listen_metrics));
    line("data", &data_dir);
    if let Some(wal_dir) = &config.wal_dir {
        line("log", &wal_dir.display().to_string());
    }
    if settings.config.unsafe_no_fsync {
        line("UNSAFE", "never waits for the disk: a power failure loses data");
    }
    if let Some(url) = urls.listen_client.first() {
        line("try", &example_command(url));
    }
    text.push_str("  end       Ctrl-C\n\n");
    text
}

/// Builds an example etcdctl command. It always passes `--endpoints`, because `ETCDCTL_ENDPOINTS` may point to another
/// cluster.
fn example_command(url: &Url) -> String {
    format!("etcdctl --endpoints={} put greeting hello", shell_quote(&url.as_str()))
}
