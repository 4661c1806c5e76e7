//! The `tracing` subscriber that writes the lines.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use jiff::Timestamp;
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};

use super::encode::{self, Summary};
use super::output::{Output, OutputError, Sink};
use super::rotate::Rotation;
use super::writer::{Line, Writer};
use super::{Format, Level};

/// The configuration of a log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    /// The minimum level that is logged.
    pub level: Level,
    /// The format of each line.
    pub format: Format,
    /// The outputs. If the list is empty, all lines are discarded.
    pub outputs: Vec<Output>,
    /// Rotation of the files among the outputs.
    pub rotation: Option<Rotation>,
}

/// A `tracing` subscriber that filters events by level and crate, samples repeated messages, and writes to all outputs.
pub struct LogSubscriber {
    level: Level,
    format: Format,
    writer: Writer,
    sampler: Sampler,
    start: Instant,
}

impl LogSubscriber {
    /// Opens the outputs.
    ///
    /// # Errors
    /// [`OutputError`] if an output cannot be opened.
    pub fn open(options: &Options) -> Result<Self, OutputError> {
        let open = |output| Sink::open(output, options.rotation);
        let sinks = options.outputs.iter().map(open).collect::<Result<Vec<_>, _>>()?;
        let format = options.format;
        let report = move |lines| Line {
            level: Level::Warn,
            metadata: None,
            text: encode::dropped_lines_warning(format, Timestamp::now(), lines),
        };
        let writer = Writer::start(sinks, report);
        let writer = writer.map_err(|error| OutputError(format!("start a thread: {error}")))?;
        Ok(Self {
            level: options.level,
            format,
            writer,
            sampler: Sampler::new(),
            start: Instant::now(),
        })
    }
}

impl Subscriber for LogSubscriber {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        if !metadata.is_event() || *metadata.level() > tracing::Level::DEBUG {
            return false;
        }
        // An error event may have a `level` field that raises it to fatal.
        let level = match Level::from_metadata(metadata) {
            Level::Error => Level::Fatal,
            level => level,
        };
        let ours = metadata.module_path().is_some_and(|path| path.starts_with("etched"));
        level >= self.level && (ours || level >= Level::Warn)
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(match self.level {
            Level::Debug => LevelFilter::DEBUG,
            Level::Info => LevelFilter::INFO,
            Level::Warn => LevelFilter::WARN,
            Level::Error | Level::Panic | Level::Fatal => LevelFilter::ERROR,
        })
    }

    fn event(&self, event: &Event<'_>) {
        let mut summary = Summary::default();
        event.record(&mut summary);
        let level = summary.level.unwrap_or_else(|| Level::from_metadata(event.metadata()));
        let admitted = self.sampler.should_log(level, &summary.message, self.start.elapsed());
        if level < self.level || !admitted {
            return;
        }
        let time = Timestamp::now();
        let text = encode::line(self.format, time, &summary, event);
        self.writer.write(Line { level, metadata: Some(event.metadata()), text });
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

/// In each second, the first `SAMPLE_INITIAL` lines with the same level and message are written. After that, one
/// in every `SAMPLE_THEREAFTER` such lines is written.
const SAMPLE_INITIAL: u64 = 100;
const SAMPLE_THEREAFTER: u64 = 100;
const SAMPLE_PERIOD: Duration = Duration::from_secs(1);

/// Number of counters per level. Messages that hash to the same slot are counted together, which matters only in a
/// flood.
const SAMPLE_SLOTS: usize = 512;

/// Drops some lines when the same message repeats often. As in zap, concurrent calls can make a count slightly
/// inaccurate.
struct Sampler {
    slots: Vec<Slot>,
}

#[derive(Default)]
struct Slot {
    /// When the current sampling period ends, in nanoseconds since the subscriber started.
    expires_at: AtomicU64,
    count: AtomicU64,
}

impl Sampler {
    fn new() -> Self {
        let slots = std::iter::repeat_with(Slot::default);
        Self { slots: slots.take(SAMPLE_SLOTS * 6).collect() }
    }

    /// Returns whether a line should be written. `now` is the time since the subscriber started.
    fn should_log(&self, level: Level, message: &str, now: Duration) -> bool {
        let hash =
            BuildHasherDefault::<DefaultHasher>::new().hash_one(message) as usize % SAMPLE_SLOTS;
        let slot = &self.slots[level as usize * SAMPLE_SLOTS + hash];
        let nanos = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        if slot.expires_at.load(Ordering::Relaxed) <= nanos(now) {
            slot.expires_at.store(nanos(now + SAMPLE_PERIOD), Ordering::Relaxed);
            slot.count.store(1, Ordering::Relaxed);
            return true;
        }
        let count = slot.count.fetch_add(1, Ordering::Relaxed) + 1;
        count <= SAMPLE_INITIAL || (count - SAMPLE_INITIAL).is_multiple_of(SAMPLE_THEREAFTER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_messages_are_sampled_per_second() {
        let sampler = Sampler::new();
        let admitted =
            |now| (0..1000).filter(|_| sampler.should_log(Level::Info, "again", now)).count();
        assert_eq!(admitted(Duration::from_millis(5)), 100 + 9);
        assert_eq!(admitted(Duration::from_millis(1004)), 10, "still the same second");
        assert_eq!(admitted(Duration::from_millis(1005)), 100 + 9);
        assert!(sampler.should_log(Level::Warn, "again", Duration::from_millis(6)));
    }
}
