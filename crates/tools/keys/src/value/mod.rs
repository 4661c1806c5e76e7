//! Turns values into text for people: it detects their format, decodes Kubernetes objects, masks Secrets and compares
//! two values.
//!
//! ```text
//! bytes ──> view ──> kubernetes, tree ──> secret ──> text ──> difference ──> lines
//! ```
//! Nothing here escapes text for a terminal or a web page.

pub mod difference;
mod kubernetes;
pub mod lines;
pub mod secret;
pub mod syntax;
pub mod tree;
pub mod view;
