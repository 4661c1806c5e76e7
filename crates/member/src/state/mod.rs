//! The settings, the clock, and the type that combines all shared state. This module starts no work.

pub mod access;
pub mod background;
pub mod blocking;
pub mod clock;
pub mod config;
pub mod gate;
pub mod member;
pub mod request_id;
