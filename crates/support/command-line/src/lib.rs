//! Code shared by `etched` and `etchedutl`: Go-compatible parsing of flags and values, shell completion, and manual
//! pages.

pub mod cobra;
pub mod completion;
pub mod go_values;
pub mod manual;
pub mod secrets;
pub mod spelling;
pub mod urls;
