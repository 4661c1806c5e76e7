//! Feeds decoders with damaged input.
//!
//! ```text
//! seeds of the test ──┐
//! corpus/<target>/* ──┼─> pool ──mutate──> input ──> check(input): a panic, too much memory, too slow?
//!                     │                                │
//!                     └────── new kind of outcome <────┘ joins the pool
//! ```
//! A target is an ordinary test whose name begins with `fuzzed_`. With the other tests, it gets a fixed number of inputs. The
//! seed is 1, or `ETCHED_SEED`; it decides all inputs. A failing input is written below `target/fuzz`. After
//! the fix, move it into the crate's `corpus`, which each run tries first.
//!
//! In the ordinary test build, the driver does not see which code an input reaches. Instead the check says what happened
//! to the input ([`outcome`], [`shape`]). An input with a new outcome is kept and mutated further. In the build of
//! `cargo xtask fuzz`, libFuzzer makes the inputs for the same checks.
//!
//! [`heap`] counts allocations for each thread; other tests use it too.

pub mod heap;
mod libfuzzer;
mod mutate;
mod rng;
mod target;

pub use rng::Rng;
pub use target::{Target, outcome, shape};

/// Chooses the number of cases of a long test: `all` if `ETCHED_TEST_ALL` is set, as in `cargo xtask test all`.
pub fn gate_or_all<T>(gate: T, all: T) -> T {
    if std::env::var_os("ETCHED_TEST_ALL").is_some_and(|value| !value.is_empty()) {
        all
    } else {
        gate
    }
}
