//! The file that holds the keys of a prefix as YAML, for review and editing.
//!
//! ```yaml
//! prefix: "/shop/"
//! keys:
//!   /shop/color: "green"
//!   /shop/logo: !!binary iVBORw0KGgo=
//!   /shop/web:
//!     lease: "694d77aa9e38260f"
//!     value: "10.0.0.7"
//! end: true
//! ```
//! Reading what was written gives the same bytes. The same keys always give the same file, because it has no revision
//! or time. The last field shows that the file is complete. Unlike a count, it stays correct when keys are edited.

mod read;
#[cfg(test)]
mod tests;
mod text;
mod write;

pub use read::KeysFile;
pub use write::FileWriter;
