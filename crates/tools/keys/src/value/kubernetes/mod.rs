//! Decodes protobuf-encoded Kubernetes objects into the trees that `kubectl get -o yaml` shows.
//!
//! ```text
//! "k8s\0" + Unknown { apiVersion, kind, raw } ──> kinds: the type's fields ──> wire: their values ──> Tree
//!                                                   └── unknown type: fields named by number ───────────^
//! ```
//! A corrupt object decodes to `None`, in which case the page shows its raw bytes. The nesting depth is limited.

mod kinds;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::BTreeMap;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use etched_proto::wire::{WireValue, fields};
use jiff::Timestamp;

use crate::value::tree::{DEPTH_MAX, Tree};
use kinds::{Field, KINDS, Omit, Shape};

/// The first bytes of objects that are stored as protobuf.
const PREFIX: &[u8] = b"k8s\0";
/// Go's zero time as a Unix timestamp.
const GO_ZERO_SECONDS: i64 = -62_135_596_800;

type WireFields<'a> = [(u32, WireValue<'a>)];

/// A decoded object.
pub(crate) struct Object<'a> {
    pub(crate) tree: Tree<'a>,
    /// Whether the type is known. Otherwise the fields are named by their numbers.
    pub(crate) is_known: bool,
}

/// Decodes a stored Kubernetes object, or returns `None` if the value is not one.
pub(crate) fn decode(value: &[u8]) -> Option<Object<'_>> {
    let envelope = fields(value.strip_prefix(PREFIX)?)?;
    let type_meta = fields(last(&envelope, 1)?.bytes()?)?;
    let text = |number| last(&type_meta, number).and_then(WireValue::text).unwrap_or_default();
    let api_version = text(1);
    let kind = text(2);
    let raw = last(&envelope, 2)?.bytes()?;
    let schema = KINDS.find(api_version, kind);
    let mut named_fields = match schema {
        Some(number) => message(raw, number, 0)?,
        None => decode_unknown_message(raw, 0)?,
    };
    named_fields.push(("apiVersion".into(), Tree::Text(api_version.into())));
    named_fields.push(("kind".into(), Tree::Text(kind.into())));
    named_fields.sort_by(|(a, _), (b, _)| a.cmp(b));
    Some(Object { tree: Tree::Map(named_fields), is_known: schema.is_some() })
}

/// Returns the last occurrence of a field, which overrides earlier ones.
fn last<'a>(wires: &WireFields<'a>, number: u32) -> Option<WireValue<'a>> {
    wires.iter().rev().find(|(other, _)| *other == number).map(|(_, wire)| *wire)
}

type NamedFields<'a> = Vec<(Cow<'a, str>, Tree<'a>)>;

/// The fields of a message, sorted by name.
fn message(bytes: &[u8], number: usize, depth: usize) -> Option<NamedFields<'_>> {
    if depth > DEPTH_MAX {
        return None;
    }
    let wires = fields(bytes)?;
    let mut named_fields = Vec::new();
    for field in &KINDS.types[number] {
        if let Shape::Inline(number) = field.shape {
            if let Some(wire) = last(&wires, field.number) {
                named_fields.extend(message(wire.bytes()?, number, depth + 1)?);
            }
        } else if let Some(tree) = value(&wires, field, depth)? {
            named_fields.push((field.name.into(), tree));
        }
    }
    named_fields.sort_by(|(a, _), (b, _)| a.cmp(b));
    Some(named_fields)
}

/// Returns a field's value, or `Some(None)` if JSON omits it. `None` means that the bytes are malformed.
#[allow(clippy::option_option, reason = "distinguishes a damaged field from an omitted one")]
fn value<'a>(wires: &WireFields<'a>, field: &Field, depth: usize) -> Option<Option<Tree<'a>>> {
    let mut all = wires.iter().filter(|(number, _)| *number == field.number).map(|(_, wire)| *wire);
    let tree = match &field.shape {
        Shape::List(shape) => {
            Tree::List(all.map(|wire| decode_single(wire, shape, depth)).collect::<Option<_>>()?)
        }
        Shape::Map(shape) => {
            let mut entries = all
                .map(|wire| {
                    let entry = fields(wire.bytes()?)?;
                    let name = last(&entry, 1).and_then(WireValue::text).unwrap_or_default();
                    let value = last(&entry, 2).unwrap_or(WireValue::Bytes(&[]));
                    Some((name.into(), decode_single(value, shape, depth)?))
                })
                .collect::<Option<NamedFields<'_>>>()?;
            entries.sort_by(|(a, _), (b, _)| a.cmp(b));
            Tree::Map(entries)
        }
        shape => match all.next_back() {
            Some(wire) => decode_single(wire, shape, depth)?,
            None => return Some(None),
        },
    };
    let is_message = !matches!(
        field.shape,
        Shape::Text
            | Shape::Bool
            | Shape::Int
            | Shape::Float
            | Shape::Bytes
            | Shape::Texts
            | Shape::List(_)
            | Shape::Map(_)
    );
    let is_omitted = !field.is_pointer
        && tree.is_zero()
        && (field.omit == Omit::Zero || field.omit == Omit::Empty && !is_message);
    // Go writes null for a list or map without items, because it reads one from protobuf as nil.
    let is_nil = matches!(field.shape, Shape::List(_) | Shape::Map(_)) && tree.is_zero();
    Some((!is_omitted).then(|| if is_nil { Tree::null() } else { tree }))
}

fn decode_single<'a>(wire: WireValue<'a>, shape: &Shape, depth: usize) -> Option<Tree<'a>> {
    let literal = |text: String| Tree::Literal(text.into());
    let inner = || fields(wire.bytes()?);
    Some(match shape {
        Shape::Text => Tree::Text(String::from_utf8_lossy(wire.bytes()?)),
        Shape::Bool => literal((wire.int()? != 0).to_string()),
        Shape::Int => literal(wire.int()?.to_string()),
        Shape::Float => literal(float(wire)?.to_string()),
        Shape::Bytes => Tree::Text(BASE64_STANDARD.encode(wire.bytes()?).into()),
        Shape::Message(number) | Shape::Inline(number) => {
            Tree::Map(message(wire.bytes()?, *number, depth + 1)?)
        }
        Shape::Time => time(&inner()?, "%Y-%m-%dT%H:%M:%SZ"),
        Shape::MicroTime => time(&inner()?, "%Y-%m-%dT%H:%M:%S.%6fZ"),
        Shape::Duration => {
            Tree::Text(duration(last(&inner()?, 1).and_then(WireValue::int).unwrap_or(0)).into())
        }
        Shape::Quantity => Tree::Text(last(&inner()?, 1)?.text()?.into()),
        Shape::IntOrText => {
            let parts = inner()?;
            let number = |at| last(&parts, at).and_then(WireValue::int).unwrap_or(0);
            match number(1) {
                0 => literal(number(2).to_string()),
                _ => {
                    Tree::Text(last(&parts, 3).and_then(WireValue::text).unwrap_or_default().into())
                }
            }
        }
        Shape::Raw => last(&inner()?, 1).map_or_else(Tree::null, raw),
        Shape::Texts => texts(&inner()?, 1)?,
        Shape::SchemaOrBool | Shape::SchemaOrSchemas | Shape::SchemaOrTexts => {
            schema_or(&inner()?, shape, depth)?
        }
        // The table has no list of lists, and no map of maps.
        Shape::List(_) | Shape::Map(_) => return None,
    })
}

fn float(wire: WireValue<'_>) -> Option<f64> {
    match wire {
        WireValue::Fixed64(bits) => Some(f64::from_bits(bits)),
        WireValue::Fixed32(bits) => Some(f32::from_bits(bits).into()),
        _ => None,
    }
}

fn texts<'a>(wires: &WireFields<'a>, number: u32) -> Option<Tree<'a>> {
    let all = wires.iter().filter(|(other, _)| *other == number);
    Some(Tree::List(
        all.map(|(_, wire)| Some(Tree::Text(wire.text()?.into()))).collect::<Option<_>>()?,
    ))
}

fn raw(wire: WireValue<'_>) -> Tree<'_> {
    let bytes = wire.bytes().unwrap_or_default();
    let json = std::str::from_utf8(bytes).ok().and_then(Tree::from_json);
    json.unwrap_or_else(|| Tree::Text(BASE64_STANDARD.encode(bytes).into()))
}

/// Decodes the schema types that hold either a schema or a simpler value.
fn schema_or<'a>(wires: &WireFields<'a>, shape: &Shape, depth: usize) -> Option<Tree<'a>> {
    let schema =
        |wire: WireValue<'a>| decode_single(wire, &Shape::Message(KINDS.schema), depth + 1);
    let schema_field = |number| last(wires, number).map(schema);
    match shape {
        Shape::SchemaOrBool => schema_field(2).unwrap_or_else(|| {
            let allows = last(wires, 1).and_then(WireValue::int).unwrap_or(0) != 0;
            Some(Tree::Literal(allows.to_string().into()))
        }),
        Shape::SchemaOrSchemas => schema_field(1).unwrap_or_else(|| {
            let all = wires.iter().filter(|(number, _)| *number == 2);
            Some(Tree::List(all.map(|(_, wire)| schema(*wire)).collect::<Option<_>>()?))
        }),
        _ => schema_field(1).unwrap_or_else(|| texts(wires, 2)),
    }
}

/// A time in Go's format. Go's zero time is null.
fn time<'a>(wires: &WireFields<'_>, format: &str) -> Tree<'a> {
    let part = |number| last(wires, number).and_then(WireValue::int).unwrap_or(0);
    let seconds = part(1);
    let nanos = part(2);
    if (seconds, nanos) == (0, 0) || seconds == GO_ZERO_SECONDS {
        return Tree::null();
    }
    let time = i32::try_from(nanos).ok().and_then(|nanos| Timestamp::new(seconds, nanos).ok());
    time.map_or_else(Tree::null, |time| Tree::Text(time.strftime(format).to_string().into()))
}

/// A duration in Go's notation.
fn duration(nanos: i64) -> String {
    const SECOND: u64 = 1_000_000_000;
    let sign = if nanos < 0 { "-" } else { "" };
    let nanos = nanos.unsigned_abs();
    let in_units = |nanos: u64, unit: u64| {
        let digits = unit.ilog10() as usize;
        let text = format!("{}.{:0digits$}", nanos / unit, nanos % unit);
        text.trim_end_matches('0').trim_end_matches('.').to_owned()
    };
    let seconds = in_units(nanos % (60 * SECOND), SECOND);
    let minutes = nanos / (60 * SECOND);
    match nanos {
        0 => "0s".to_owned(),
        1..1_000 => format!("{sign}{nanos}ns"),
        1_000..1_000_000 => format!("{sign}{}µs", in_units(nanos, 1_000)),
        1_000_000..SECOND => format!("{sign}{}ms", in_units(nanos, 1_000_000)),
        _ if minutes == 0 => format!("{sign}{seconds}s"),
        _ if minutes < 60 => format!("{sign}{minutes}m{seconds}s"),
        _ => format!("{sign}{}h{}m{seconds}s", minutes / 60, minutes % 60),
    }
}

/// Decodes a message of unknown type, naming its fields by their numbers.
fn decode_unknown_message(bytes: &[u8], depth: usize) -> Option<NamedFields<'_>> {
    if depth > DEPTH_MAX {
        return None;
    }
    let mut by_number: BTreeMap<u32, Vec<Tree<'_>>> = BTreeMap::new();
    for (number, wire) in fields(bytes)? {
        by_number.entry(number).or_default().push(guess_value(wire, depth));
    }
    let named_fields = by_number.into_iter().map(|(number, mut values)| {
        let single = if values.len() == 1 { values.pop() } else { None };
        (number.to_string().into(), single.unwrap_or(Tree::List(values)))
    });
    Some(named_fields.collect())
}

/// The wire format does not distinguish strings from messages, so bytes that look like text are treated as a string.
fn guess_value(wire: WireValue<'_>, depth: usize) -> Tree<'_> {
    match wire {
        WireValue::Varint(value) | WireValue::Fixed64(value) => {
            Tree::Literal(value.to_string().into())
        }
        WireValue::Fixed32(value) => Tree::Literal(value.to_string().into()),
        WireValue::Bytes(bytes) => {
            let is_special = |char: char| char.is_control() && char != '\n';
            let text = std::str::from_utf8(bytes).ok().filter(|text| !text.contains(is_special));
            text.map(|text| Tree::Text(text.into()))
                .or_else(|| decode_unknown_message(bytes, depth + 1).map(Tree::Map))
                .unwrap_or_else(|| Tree::Text(BASE64_STANDARD.encode(bytes).into()))
        }
    }
}
