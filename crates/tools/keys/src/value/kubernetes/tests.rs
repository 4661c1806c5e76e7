//! Tests with handwritten objects. The tests in `compat-tests/console` decode an object of every kind.

use etched_fuzz::{Target, shape};

use super::*;
use crate::value::view::{Extent, Format, last_change, view};

/// Encodes a length-delimited protobuf field.
fn part(number: u8, bytes: impl AsRef<[u8]>) -> Vec<u8> {
    let bytes = bytes.as_ref();
    assert!(bytes.len() < 128, "the length has one byte here");
    [&[number << 3 | 2, bytes.len().try_into().unwrap()][..], bytes].concat()
}

fn object(api_version: &str, kind: &str, raw: &[u8]) -> Vec<u8> {
    let type_meta = [part(1, api_version), part(2, kind)].concat();
    [PREFIX, &part(1, type_meta), &part(2, raw)].concat()
}

fn yaml(value: &[u8]) -> Option<(String, bool)> {
    decode(value).map(|object| (object.tree.to_yaml(), object.is_known))
}

#[test]
fn object_renders_as_kubectl_yaml() {
    let mut seconds = vec![8];
    prost::encoding::encode_varint(1_764_662_400, &mut seconds);
    let time = part(8, seconds);
    let metadata = part(1, [part(1, "settings"), part(2, ""), time].concat());
    let data = part(2, [part(1, "level"), part(2, "info")].concat());
    let expected = "apiVersion: v1\ndata:\n  level: info\nkind: ConfigMap\nmetadata:\n  creationTimestamp: \"2025-12-02T08:00:00Z\"\n  name: settings\n";
    let value = object("v1", "ConfigMap", &[metadata, data].concat());
    assert_eq!(yaml(&value), Some((expected.to_owned(), true)));
}

#[test]
fn unknown_kind_uses_field_numbers_as_names() {
    let value = object(
        "example/v9",
        "New",
        &[part(1, part(1, [0, 1])), part(3, "a"), part(3, "b"), vec![0x20, 7]].concat(),
    );
    let expected =
        "\"1\":\n  \"1\": AAE=\n\"3\":\n- a\n- b\n\"4\": 7\napiVersion: example/v9\nkind: New\n";
    assert_eq!(yaml(&value), Some((expected.to_owned(), false)));
}

#[test]
fn truncated_and_deeply_nested_objects_are_rejected() {
    let value = object("v1", "ConfigMap", &part(1, part(1, "settings")));
    assert!(decode(&value).is_some());
    for end in 0..value.len() {
        assert!(decode(&value[..end]).is_none_or(|object| !object.is_known || end > 30), "{end}");
    }
    let mut schema = Vec::new();
    for _ in 0..1_000 {
        // Nest the schema in another schema's `not` field, whose type is also a schema.
        let mut around = vec![0xe2, 0x01];
        prost::encoding::encode_varint(schema.len() as u64, &mut around);
        schema.splice(..0, around);
    }
    assert_eq!(message(&schema, KINDS.schema, 0), None);
}

#[test]
fn fuzzed_values_are_shown_in_each_format() {
    let metadata = part(1, [part(1, "a"), part(8, [8, 1]), part(11, part(1, "b"))].concat());
    let seeds = [
        object("v1", "ConfigMap", &[&metadata[..], &part(2, part(2, "x\ny"))].concat()),
        object("v1", "Pod", &[metadata, part(2, part(2, part(1, "web")))].concat()),
        object("example/v9", "New", &part(1, part(1, [0, 1]))),
        br#"{"apiVersion":"v1","metadata":{"managedFields":[{"manager":"a","time":"b"}]}}"#
            .to_vec(),
    ];
    // Load the table of kinds first, so that it does not count towards an input's memory limit.
    assert!(decode(&seeds[0]).is_some());
    let target = Target::new(env!("CARGO_MANIFEST_DIR"), "values").seeds(seeds);
    target.memory(1 << 20, 1_000).run(|value| {
        let formats = [Format::Text, Format::Json, Format::Yaml, Format::Hex];
        let [text, json, yaml, _] =
            formats.map(|format| view(value, Some(format), Extent::default()));
        assert!(!text.is_exact || text.text.as_bytes() == value);
        shape(&[json.text.lines().count(), yaml.formats.len(), last_change(value).iter().len()])
    });
}

#[test]
fn duration_format_matches_go() {
    for (nanos, text) in [
        (0, "0s"),
        (1_500, "1.5µs"),
        (20_000_000, "20ms"),
        (1_500_000_000, "1.5s"),
        (90_000_000_000, "1m30s"),
        (3_600_000_000_000, "1h0m0s"),
        (-3_600_500_000_000, "-1h0m0.5s"),
    ] {
        assert_eq!(duration(nanos), text);
    }
}
