//! Fuzzes decoders with mutated input.
//!
//! ```text
//! seeds of the test ──┐
//! corpus/<target>/* ──┼─> pool ──mutate──> input ──> check(input): fails on a panic, excess memory or a timeout
//!                     │                                │
//!                     └────── new kind of outcome <────┘ the input is added to the pool
//! ```
//! A target is an ordinary test whose name starts with `fuzzed_`. In a normal test run, it checks a fixed number of
//! inputs. All inputs derive from the random seed, which is `ETCHED_SEED` or 1 by default. A failing input is saved
//! under `target/fuzz`. After fixing the bug, move that input into the crate's `corpus`, which every run tries first.
//!
//! A normal test build has no coverage feedback. Instead, the check reports how each input was handled ([`outcome`],
//! [`shape`]), and an input with a new outcome is kept and mutated further. Under `cargo xtask fuzz`, libFuzzer
//! generates the inputs for the same checks.
//!
//! [`heap`] counts allocations for each thread; other tests use it too.

pub mod heap;
mod libfuzzer;
mod mutate;
mod rng;
mod target;

pub use rng::Rng;
pub use target::{Target, outcome, shape};

/// Chooses the number of cases for a long test. Returns `all` if `ETCHED_TEST_ALL` is set, as in
/// `cargo xtask test all`, and `gate` otherwise.
pub fn gate_or_all<T>(gate: T, all: T) -> T {
    if std::env::var_os("ETCHED_TEST_ALL").is_some_and(|value| !value.is_empty()) {
        all
    } else {
        gate
    }
}
