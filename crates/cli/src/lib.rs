//! What the commands `etched` and `etchedutl` share: flags and values as Go reads them, completion, and manual pages.

pub mod cobra;
pub mod completion;
pub mod go_values;
pub mod initial_cluster;
pub mod manual;
pub mod spelling;
pub mod urls;
