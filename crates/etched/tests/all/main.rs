//! The integration tests of this crate that can share a process. One test binary builds faster than many.

mod completion;
mod config_file;
mod flag_reference;
mod hints;
mod old_etcd_settings;
mod settings;
mod texts;
