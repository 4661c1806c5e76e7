//! Tests of the file format: the round trip, edited files and damaged files.

use etched_fuzz::{Target, outcome, shape};
use etched_proto::mvccpb::KeyValue;
use futures_util::{FutureExt as _, TryStreamExt as _};
use proptest::prelude::*;

use super::*;
use crate::{Error, KeyRange};

const SAMPLE: &str = r#"prefix: "/s/"
keys:
  /s/binary: !!binary AP8=
  /s/json: '{"it''s":1}'
  /s/leased:
    lease: "00000000000004d2"
    value: "up"
  /s/lines: |
    one

      two
  /s/windows: "\
    a\r\n\
    \ b"
  "/s/ключ: #": "\u001b[2J"
end: true
"#;

fn kv(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, lease: i64) -> KeyValue {
    let [key, value] = [key.as_ref(), value.as_ref()].map(|bytes| bytes.to_vec().into());
    KeyValue { key, value, lease, ..KeyValue::default() }
}

fn sample_keys() -> Vec<KeyValue> {
    vec![
        kv("/s/binary", b"\0\xff", 0),
        kv("/s/json", r#"{"it's":1}"#, 0),
        kv("/s/leased", "up", 0x4d2),
        kv("/s/lines", "one\n\n  two\n", 0),
        kv("/s/windows", "a\r\n b", 0),
        kv("/s/ключ: #", "\x1b[2J", 0),
    ]
}

fn written(prefix: &[u8], kvs: &[KeyValue]) -> String {
    let mut out = Vec::new();
    let mut writer = FileWriter::new(&mut out, prefix).unwrap();
    kvs.iter().for_each(|kv| writer.add(kv).unwrap());
    writer.finish().unwrap();
    String::from_utf8(out).unwrap()
}

fn read(bytes: impl AsRef<[u8]>) -> Result<Vec<KeyValue>, Error> {
    let rows = KeysFile::read(bytes.as_ref())?.into_rows(KeyRange::all());
    rows.try_collect().now_or_never().unwrap()
}

fn with_keys(lines: &str) -> String {
    format!("prefix: /s/\nkeys:\n{lines}\nend: true\n")
}

/// Bytes that are often text, and often mean something in YAML.
fn bytes() -> impl Strategy<Value = Vec<u8>> {
    const PARTS: &[&str] = &[
        "\n",
        "\n",
        "\n",
        " ",
        "  ",
        "\t",
        "\r\n",
        "a",
        "word",
        "/",
        "\"",
        "'",
        "\\",
        ": ",
        " #",
        "#",
        "- ",
        "? ",
        "---",
        "...",
        "|",
        "{",
        "null",
        "é",
        "\u{85}",
        "\u{a0}",
        "\u{2028}",
        "\u{feff}",
        "😀",
        "\x1b",
        "\x7f",
        "end: true",
    ];
    let parts = || prop::collection::vec(prop::sample::select(PARTS), 0..8);
    prop_oneof![
        8 => parts().prop_map(|parts| parts.concat().into_bytes()),
        4 => parts().prop_map(|parts| format!("a{}z", parts.join("x")).into_bytes()),
        1 => (parts(), 100..400_usize).prop_map(|(parts, times)| parts.concat().repeat(times).into()),
        2 => prop::collection::vec(any::<char>(), 0..8).prop_map(|text| String::from_iter(text).into()),
        2 => prop::collection::vec(any::<u8>(), 0..200),
    ]
}

proptest! {
    #[test]
    fn every_key_and_value_survives_the_file_and_a_windows_editor(
        keys in prop::collection::btree_map(bytes(), (bytes(), prop_oneof![Just(0), any::<i64>()]), 0..12),
    ) {
        let keys = keys.iter().filter(|(key, _)| !key.is_empty());
        let kvs: Vec<_> = keys.map(|(key, (value, lease))| kv(key, value, *lease)).collect();
        let text = written(b"", &kvs);
        let is_control = |character: char| character.is_control() && !"\n\t".contains(character);
        prop_assert!(!text.contains(is_control));
        prop_assert_eq!(&read(&text).unwrap(), &kvs, "{}", text);
        let trimmed: Vec<&str> = text.lines().map(str::trim_end).collect();
        prop_assert_eq!(&read(format!("\u{feff}{}", trimmed.join("\r\n"))).unwrap(), &kvs);
    }
}

#[test]
fn file_has_one_line_for_each_line_of_a_value() {
    assert_eq!(written(b"/s/", &sample_keys()), SAMPLE);
}

#[test]
fn utf_16_is_read_in_both_byte_orders() {
    for encode in [u16::to_le_bytes, u16::to_be_bytes] {
        let bytes: Vec<u8> = format!("\u{feff}{SAMPLE}").encode_utf16().flat_map(encode).collect();
        assert_eq!(read(bytes).unwrap(), sample_keys());
    }
}

#[test]
fn file_that_is_cut_anywhere_is_an_error() {
    for length in 0..SAMPLE.trim_end().len() {
        let result = read(&SAMPLE.as_bytes()[..length]);
        assert!(matches!(result, Err(Error::File { .. })), "{length}: {result:?}");
    }
}

#[test]
fn typed_values_are_kept_as_text_and_keys_may_be_in_any_order() {
    let lines =
        "  /s/c: 007 # a comment\n\n  # another\n  /s/b: yes\n  '/s/a': 1.50\n  /s/d: a b  ";
    let expected =
        [kv("/s/a", "1.50", 0), kv("/s/b", "yes", 0), kv("/s/c", "007", 0), kv("/s/d", "a b", 0)];
    assert_eq!(read(with_keys(lines)).unwrap(), expected);
    assert_eq!(read(with_keys(lines).replace("true", "True")).unwrap(), expected);
}

#[test]
fn mistake_is_reported_with_its_line() {
    for (lines, message) in [
        ("  /s/a: 1\n  /s/b: 2\n  \"/s/a\": 1", "line 5: the key \"/s/a\" is already in line 3"),
        ("  /s/a: 1\n  !!binary L3MvYQ==: 1", "line 4: the key \"/s/a\" is already in line 3"),
        ("  /t/a: 1", "line 3: the key \"/t/a\" lacks the prefix \"/s/\""),
        ("  /s/a:\n\n  /s/b: 1", "line 3: the value is missing"),
        ("  /s/a: #ff0000", "line 3: the value is missing"),
        ("  /s/a: null", "line 3: the value is missing"),
        ("  /s/a: {\"value\": 1}", "line 3: expected a text, or"),
        ("  /s/a: [1]", "line 3: expected a text"),
        ("  /s/a: &x y", "line 3: put a text that begins with &"),
        ("  /s/a: !important x", "line 3: put a text that begins with !"),
        ("  /s/a: “x”", "line 3: use straight quotes"),
        ("  /s/a: one\n    two", "line 3: a text without quotes continues"),
        ("  /s/a: !!binary A", "line 3: invalid Base64"),
        ("  /s/a: \"C:\\data\"", "line 3: invalid YAML"),
        ("  /s/a: 1\n/s/b: 2", "line 4: unknown field \"/s/b\""),
        ("  /s/a: 1\nkeys:\n  /s/b: 2", "line 4: this field is repeated"),
        ("  /s/a: 1\nend: true\n/s/b: 2", "line 5: nothing may follow"),
        ("  /s/a: 1\nend: true\n---", "line 5: nothing may follow"),
        ("  /s/a: 1\nend: true\n\0", "line 5: the text has a zero byte"),
        ("  \"\": 1", "line 3: a key cannot be empty"),
    ] {
        let error = read(with_keys(lines)).unwrap_err().to_string();
        assert!(error.starts_with(message), "{lines:?}: {error}");
    }
    let latin = read(b"prefix: /s/\nkeys:\n  /s/a: caf\xe9\nend: true\n").unwrap_err();
    assert!(latin.to_string().starts_with("line 3: the text is not valid UTF-8"), "{latin}");
    assert_eq!(read("").unwrap_err().to_string(), "line 1: the file is empty");
}

#[test]
fn fuzzed_files_are_rejected_or_survive_another_round_trip() {
    let target = Target::new(env!("CARGO_MANIFEST_DIR"), "files").seeds([SAMPLE]);
    let target =
        target.dictionary(&["!!binary ", "? ", ": ", "|-\n", "\\\n", "&a ", "*a", "---\n"]);
    target.memory(1 << 20, 1_000).run(|bytes| match read(bytes) {
        Ok(kvs) => {
            assert_eq!(read(written(b"", &kvs)).unwrap(), kvs);
            shape(&[kvs.len(), kvs.iter().map(|kv| kv.value.len()).sum()])
        }
        Err(error) => outcome(&error.to_string()),
    });
}
