//! A checksum of numbers, bytes and strings, for comparing states.

use std::fmt::{self, Debug, Write as _};
use std::hash::Hasher as _;

use rustc_hash::FxHasher;

/// The sum so far.
#[derive(Default)]
pub(crate) struct Sum(FxHasher);

impl Sum {
    pub(crate) fn new(numbers: &[u64]) -> Self {
        let mut sum = Self::default();
        for number in numbers {
            sum.number(*number);
        }
        sum
    }

    pub(crate) fn number(&mut self, number: u64) -> &mut Self {
        self.0.write_u64(number);
        self
    }

    pub(crate) fn add(&mut self, bytes: &[u8]) -> &mut Self {
        self.0.write_usize(bytes.len());
        self.0.write(bytes);
        self
    }

    /// Adds the debug text of a value.
    pub(crate) fn text(&mut self, value: &impl Debug) -> &mut Self {
        write!(self, "{value:?}").expect("writing to a hasher cannot fail");
        self
    }

    pub(crate) fn value(&self) -> u64 {
        self.0.finish()
    }
}

impl fmt::Write for Sum {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.add(text.as_bytes());
        Ok(())
    }
}
