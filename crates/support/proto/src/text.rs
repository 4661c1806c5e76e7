//! Formats requests as short text for logging: `key:"a" range_end:"b" limit:5`.
//!
//! As in etcd's log, values are replaced by their size and passwords are omitted. Keys are quoted and truncated, so
//! that a request cannot flood the log.

use std::fmt::Write;

use crate::json::{FieldValue, next_field};
use crate::schema::{Field, Kind, MessageId, Schema};

/// Maximum number of bytes shown of a key or string.
const SHOWN_MAX: usize = 256;
/// Length in bytes after which the remaining fields are omitted.
const TEXT_MAX: usize = 4096;
/// The deepest nesting of messages that is shown.
const NESTING_MAX: usize = 8;
/// Fields of which only the size is shown.
const SIZE_ONLY_FIELDS: [&str; 2] = ["value", "prev_value"];
/// Fields that are not shown.
const SECRET_FIELDS: [&str; 4] = ["password", "hashedPassword", "simple_token", "token"];

/// Formats an encoded message. Stops at the first field that cannot be decoded.
pub fn describe(id: MessageId, wire: &[u8]) -> String {
    let mut text = String::new();
    write_message(id, wire, 0, &mut text);
    text
}

fn write_message(id: MessageId, mut wire: &[u8], nesting: usize, text: &mut String) {
    let message = Schema::get().message(id);
    // The number of the repeated field that is being written. As in etcd, all its values share one pair of brackets.
    let mut open = None;
    while let Ok(Some((number, value, rest))) = next_field(wire) {
        wire = rest;
        if text.len() > TEXT_MAX {
            text.push_str(" ...");
            return;
        }
        let field = message.fields.iter().find(|field| field.number == number);
        let (Some(field), Some(value)) = (field, value) else { continue };
        if SECRET_FIELDS.contains(&&*field.name) {
            continue;
        }
        if open.take_if(|open| *open != number).is_some() {
            text.push('>');
        }
        if !text.is_empty() && !text.ends_with(['<', ' ']) {
            text.push(' ');
        }
        match (field.kind, value) {
            (Kind::Message(_), FieldValue::Bytes(_)) if nesting == NESTING_MAX => {
                text.push_str("...");
            }
            (Kind::Message(id), FieldValue::Bytes(bytes)) => {
                if open.is_none() {
                    let _ = write!(text, "{}:<", field.name);
                }
                write_message(id, bytes, nesting + 1, text);
                open = Some(number);
            }
            (_, value) => write_scalar(field, value, text),
        }
    }
    if open.is_some() {
        text.push('>');
    }
}

fn write_scalar(field: &Field, value: FieldValue<'_>, text: &mut String) {
    let name = &field.name;
    let _ = match (field.kind, value) {
        (_, FieldValue::Bytes(bytes)) if SIZE_ONLY_FIELDS.contains(&&**name) => {
            write!(text, "{name}_size:{}", bytes.len())
        }
        (_, FieldValue::Bytes(bytes)) => {
            let shown = &bytes[..bytes.len().min(SHOWN_MAX)];
            let ellipsis = if shown.len() < bytes.len() { "..." } else { "" };
            write!(text, "{name}:{}{ellipsis}", quote_bytes(shown))
        }
        (Kind::Bool, FieldValue::Number(number)) => write!(text, "{name}:{}", number != 0),
        (Kind::Enum(id), FieldValue::Number(number)) => {
            match Schema::get().enum_name(id, number as i32) {
                Some(value) => write!(text, "{name}:{value}"),
                None => write!(text, "{name}:{}", number as i32),
            }
        }
        (Kind::Uint32 | Kind::Uint64, FieldValue::Number(number)) => {
            write!(text, "{name}:{number}")
        }
        (_, FieldValue::Number(number)) => write!(text, "{name}:{}", number as i64),
    };
}

/// `text` in double quotes, as Go's `%q` writes it.
pub fn quote(text: &str) -> String {
    quote_bytes(text.as_bytes())
}

/// Escapes quotes, backslashes, control characters and invalid UTF-8.
fn quote_bytes(bytes: &[u8]) -> String {
    let mut text = String::from('"');
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '"' | '\\' => text.extend(['\\', character]),
                '\n' => text.push_str("\\n"),
                '\r' => text.push_str("\\r"),
                '\t' => text.push_str("\\t"),
                _ if character.is_control() => {
                    let _ = write!(text, "\\x{:02x}", u32::from(character));
                }
                _ => text.push(character),
            }
        }
        for byte in chunk.invalid() {
            let _ = write!(text, "\\x{byte:02x}");
        }
    }
    text + "\""
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::etcdserverpb as pb;

    fn text(name: &str, message: &impl prost::Message) -> String {
        let id = Schema::get().find(&format!("etcdserverpb.{name}"));
        describe(id.expect("the message is in the schema"), &message.encode_to_vec())
    }

    fn put(key: &[u8], value: usize) -> pb::PutRequest {
        let key = key.to_vec().into();
        let value = vec![b'v'; value].into();
        pb::PutRequest { key, value, lease: -1, ..Default::default() }
    }

    #[test]
    fn authenticate_request_omits_password_and_token() {
        let login = pb::InternalAuthenticateRequest {
            name: "root".to_owned(),
            password: "p-1".to_owned(),
            simple_token: "t-1.7".to_owned(),
        };
        assert_eq!(text("InternalAuthenticateRequest", &login), r#"name:"root""#);
    }

    #[test]
    fn keys_are_quoted_and_values_show_only_size() {
        let range = pb::RangeRequest {
            key: "k\"\n\u{fc}".into(),
            range_end: b"\xff\0"[..].into(),
            limit: 5,
            sort_order: 1,
            keys_only: true,
            ..Default::default()
        };
        let expected =
            r#"key:"k\"\nü" range_end:"\xff\x00" limit:5 sort_order:ASCEND keys_only:true"#;
        assert_eq!(text("RangeRequest", &range), expected);
        assert_eq!(text("PutRequest", &put(b"a", 7)), r#"key:"a" value_size:7 lease:-1"#);
    }

    #[test]
    fn user_add_request_omits_passwords() {
        let user = pb::AuthUserAddRequest {
            name: "alice".to_owned(),
            password: "hidden".to_owned(),
            hashed_password: "hidden".to_owned(),
            ..Default::default()
        };
        assert_eq!(text("AuthUserAddRequest", &user), r#"name:"alice""#);
    }

    #[test]
    fn txn_operations_share_brackets_and_long_text_is_truncated() {
        let operation = |key: &[u8]| pb::RequestOp {
            request: Some(pb::request_op::Request::RequestPut(put(key, 1))),
        };
        let txn = |success| pb::TxnRequest { success, ..Default::default() };
        let two = txn(vec![operation(b"a"), operation(&[b'b'; 1000])]);
        let long = "b".repeat(SHOWN_MAX);
        assert_eq!(
            text("TxnRequest", &two),
            format!(
                "success:<request_put:<key:\"a\" value_size:1 lease:-1> \
                 request_put:<key:\"{long}\"... value_size:1 lease:-1>>"
            )
        );
        let many = txn((0..1000).map(|_| operation(&[b'c'; 1000])).collect());
        assert!(text("TxnRequest", &many).len() < TEXT_MAX + 2 * SHOWN_MAX);
    }
}
