//! Parses the Prometheus text format. The parser assumes that label values contain no commas or quotes, which holds for
//! all labels used here.

use std::time::Instant;

use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimeParser;

/// Maximum number of samples per scrape. The rest are dropped; etcd exports about 2,000.
const SAMPLES_MAX: usize = 50_000;

/// The only status code whose count is read.
pub(crate) const REFUSED_FOR_A_LIMIT: &str = "ResourceExhausted";

/// Lower and upper bounds, in seconds, on how far a member's clock is ahead of the local clock.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClockOffset {
    pub(crate) min: f64,
    pub(crate) max: f64,
}

impl ClockOffset {
    /// Derives the bounds from `date`, a response's `Date` header. The header was generated between `sent` and
    /// `received`, and is rounded down to a whole second.
    pub(crate) fn from_date(date: &str, sent: Timestamp, received: Timestamp) -> Option<Self> {
        let date = DateTimeParser::new().parse_timestamp(date).ok()?;
        let since = |time| date.duration_since(time).as_secs_f64();
        Some(Self { min: since(received), max: since(sent) + 1.0 })
    }

    /// Intersects these bounds with earlier ones. If they do not overlap, a clock has stepped, and the earlier bounds
    /// are ignored.
    pub(crate) fn narrowed(self, earlier: Self) -> Self {
        match self.distance(earlier) > 0.0 {
            true => self,
            false => Self { min: self.min.max(earlier.min), max: self.max.min(earlier.max) },
        }
    }

    /// Returns the minimum difference between the two clocks.
    pub(crate) fn distance(self, other: Self) -> f64 {
        (self.min - other.max).max(other.min - self.max).max(0.0)
    }

    pub(crate) fn midpoint(self) -> f64 {
        self.min.midpoint(self.max)
    }
}

/// The metrics of a member at one moment.
#[derive(Debug)]
pub struct Scrape {
    pub(crate) at: Instant,
    pub samples: Vec<Sample>,
}

#[derive(Debug)]
pub struct Sample {
    pub name: String,
    labels: String,
    pub value: f64,
}

impl Sample {
    fn parse(line: &str) -> Option<Self> {
        let (series, value) = line.rsplit_once(' ')?;
        let (name, labels) = series.split_once('{').unwrap_or((series, ""));
        let value = value.parse().ok().filter(|value: &f64| value.is_finite())?;
        Some(Self { name: name.to_owned(), labels: labels.to_owned(), value })
    }

    /// Returns a label's value, or an empty string if the label is absent.
    pub fn label(&self, name: &str) -> &str {
        let value =
            self.labels.split(',').find_map(|pair| pair.strip_prefix(name)?.strip_prefix("=\""));
        value.and_then(|value| value.split('"').next()).unwrap_or_default()
    }

    pub(crate) fn id(&self, label: &str) -> Option<u64> {
        u64::from_str_radix(self.label(label), 16).ok()
    }
}

impl Scrape {
    /// Parses a `/metrics` response, skipping malformed lines and the largest metric families.
    pub fn parse(page: &str) -> Self {
        let is_skipped = |line: &str| {
            ["#", "grpc_server_handl", "grpc_server_msg", "go_"]
                .iter()
                .any(|prefix| line.starts_with(prefix))
                && !line.contains(REFUSED_FOR_A_LIMIT)
        };
        let lines = page.lines().filter(|line| !is_skipped(line));
        Self {
            at: Instant::now(),
            samples: lines.filter_map(Sample::parse).take(SAMPLES_MAX).collect(),
        }
    }

    pub fn is_etched(&self) -> bool {
        self.samples.iter().any(|sample| sample.name.starts_with("etched_"))
    }

    /// The samples of a metric that are above zero.
    pub(crate) fn positive(&self, name: &'static str) -> impl Iterator<Item = &Sample> {
        self.samples.iter().filter(move |sample| sample.name == name && sample.value > 0.0)
    }

    pub(crate) fn value(&self, name: &str) -> Option<f64> {
        self.samples.iter().find(|sample| sample.name == name).map(|sample| sample.value)
    }

    /// The sum of the samples whose label has this value.
    pub(crate) fn sum(&self, name: &'static str, (label, value): (&str, &str)) -> f64 {
        self.positive(name)
            .filter(|sample| sample.label(label) == value)
            .map(|sample| sample.value)
            .sum()
    }

    pub(crate) fn member_id(&self) -> Option<u64> {
        self.positive("etcd_server_id").next()?.id("server_id")
    }
}
