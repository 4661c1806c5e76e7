//! Converts messages to and from JSON in the same way as etcd's gateway.
//!
//! ```text
//! bytes from a client ──Scanner──> one JSON value ──decode──> message in protobuf wire format
//! message in protobuf wire format, in chunks if it is large ──Encoder──> JSON
//! ```
//! Both directions are driven by the [`crate::schema`] and work on the wire format, not on the generated types, so a
//! new message needs no code here. Decoding and its error texts follow Go's protojson, with unknown fields discarded.
//! The output uses the names of the `.proto` files, omits zero values, and writes 64-bit numbers as strings.
//!
//! Nesting depth is limited in both directions, and the decoder's memory use is bounded by the size of its input. The
//! caller must limit that size.

mod base64;
mod decode;
mod encode;
mod error;
mod scan;
#[cfg(test)]
mod tests;
mod token;

pub use decode::decode;
pub use encode::{Encoder, Escape, Malformed, push_string};
pub(crate) use encode::{FieldValue, next_field};
pub use error::{Error, Problem};
pub use scan::Scanner;

/// Maximum nesting depth of messages that are decoded or encoded. Only transactions nest, and each transaction level
/// uses two message levels. The server's limit on nested transactions is lower than this limit.
const NESTING_MAX: usize = 600;
