//! Encodes each event as one line, in zap's JSON or console format.

use std::fmt::{self, Write};

use jiff::Timestamp;
use tracing::field::{Field, Visit};
use tracing::{Event, Metadata};

use super::{Format, Level};
use etched_command_line::go_values::with_go_error_texts;
use etched_command_line::secrets::hide_credentials;

/// The message and level of an event, which are needed to decide whether to encode it.
#[derive(Default)]
pub(super) struct Summary {
    pub(super) message: String,
    pub(super) level: Option<Level>,
}

impl Visit for Summary {
    fn record_str(&mut self, field: &Field, value: &str) {
        match field.name() {
            "message" => value.clone_into(&mut self.message),
            "level" => self.level = Level::parse(value),
            _ => {}
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if field.name() == "message" {
            self.message = format!("{value:?}");
        }
    }
}

/// Encodes an event as one line, including the newline.
pub(super) fn line(
    format: Format,
    time: Timestamp,
    summary: &Summary,
    event: &Event<'_>,
) -> String {
    let mut line = String::with_capacity(256);
    let metadata = event.metadata();
    let level = summary.level.unwrap_or_else(|| Level::from_metadata(metadata)).name();
    let caller = caller(metadata);
    let written = match (format, logger(metadata)) {
        (Format::Json, logger) => {
            let mut head = format!("{{\"level\":\"{level}\",\"ts\":\"{time:.6}\"");
            for (name, text) in [("logger", logger.unwrap_or_default()), ("caller", &caller)] {
                if !text.is_empty() {
                    let _ = write!(head, ",\"{name}\":{}", json(text));
                }
            }
            write!(line, "{head},\"msg\":{}", json(&summary.message))
        }
        (Format::Console, logger) => {
            let logger = logger.map(|name| format!("{name}\t")).unwrap_or_default();
            let caller = if caller.is_empty() { caller } else { format!("{caller}\t") };
            write!(line, "{time:.6}\t{level}\t{logger}{caller}{}", summary.message)
        }
    };
    written.expect("writing to a String cannot fail");
    let mut fields = Fields { format, text: String::new() };
    event.record(&mut fields);
    match format {
        Format::Json => line.extend([fields.text.as_str(), "}\n"]),
        Format::Console if fields.text.is_empty() => line.push('\n'),
        Format::Console => line.extend(["\t{", &fields.text, "}\n"]),
    }
    hide_credentials(&line).into_owned()
}

/// Returns the warning that reports the number of dropped lines.
pub(super) fn dropped_lines_warning(format: Format, time: Timestamp, lines: u64) -> String {
    const TEXT: &str = "dropped log lines because the log outputs were too slow";
    match format {
        Format::Json => {
            format!(
                "{{\"level\":\"warn\",\"ts\":\"{time:.6}\",\"msg\":\"{TEXT}\",\"lines\":{lines}}}\n"
            )
        }
        Format::Console => format!("{time:.6}\twarn\t{TEXT}\t{{\"lines\": {lines}}}\n"),
    }
}

impl Level {
    pub(super) fn from_metadata(metadata: &Metadata<'_>) -> Self {
        match *metadata.level() {
            tracing::Level::ERROR => Self::Error,
            tracing::Level::WARN => Self::Warn,
            tracing::Level::INFO => Self::Info,
            _ => Self::Debug,
        }
    }
}

/// The name of the logger: the event's target, if it was set explicitly.
fn logger<'a>(metadata: &Metadata<'a>) -> Option<&'a str> {
    (metadata.module_path() != Some(metadata.target())).then(|| metadata.target())
}

/// Formats the source location as zap does, such as `server/listen.rs:12` for line 12 of `crates/server/src/listen.rs`.
pub(super) fn caller(metadata: &Metadata<'_>) -> String {
    let (Some(file), Some(line)) = (metadata.file(), metadata.line()) else {
        return String::new();
    };
    let mut parts = file.rsplit(['/', '\\']).filter(|part| *part != "src");
    let name = parts.next().unwrap_or_default();
    match parts.next() {
        Some(directory) => format!("{directory}/{name}:{line}"),
        None => format!("{name}:{line}"),
    }
}

/// Collects the fields that follow an event's message.
struct Fields {
    format: Format,
    text: String,
}

impl Fields {
    fn push(&mut self, field: &Field, value: fmt::Arguments<'_>) {
        if matches!(field.name(), "message" | "level") {
            return;
        }
        let name = json(field.name());
        let written = match self.format {
            Format::Json => write!(self.text, ",{name}:{value}"),
            Format::Console if self.text.is_empty() => write!(self.text, "{name}: {value}"),
            Format::Console => write!(self.text, ", {name}: {value}"),
        };
        written.expect("writing to a String cannot fail");
    }
}

impl Visit for Fields {
    fn record_f64(&mut self, field: &Field, value: f64) {
        if value.is_finite() {
            self.push(field, format_args!("{value}"));
        } else {
            self.push(field, format_args!("\"{value}\""));
        }
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.push(field, format_args!("{value}"));
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.push(field, format_args!("{value}"));
    }

    fn record_i128(&mut self, field: &Field, value: i128) {
        self.push(field, format_args!("{value}"));
    }

    fn record_u128(&mut self, field: &Field, value: u128) {
        self.push(field, format_args!("{value}"));
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.push(field, format_args!("{value}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "fields" {
            let comma = self.format == Format::Json || !self.text.is_empty();
            self.text.extend([if comma { "," } else { "" }, value]);
            return;
        }
        self.push(field, format_args!("{}", json(&*with_go_error_texts(value))));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let text = format!("{value:?}");
        let text = with_go_error_texts(&text);
        match string_list(&text) {
            Some(list) if self.format == Format::Json => {
                self.push(field, format_args!("{}", json(&list)));
            }
            Some(list) => {
                let list: Vec<_> = list.iter().map(json).collect();
                self.push(field, format_args!("[{}]", list.join(", ")));
            }
            None => self.push(field, format_args!("{}", json(&text))),
        }
    }
}

/// Parses the `Debug` output of a list of strings. Returns `None` for any other text.
fn string_list(text: &str) -> Option<Vec<String>> {
    if !text.starts_with('[') {
        return None;
    }
    serde_json::from_str(text).ok()
}

fn json<T: serde::Serialize + ?Sized>(value: &T) -> String {
    serde_json::to_string(value).expect("strings and lists of strings always serialize")
}
