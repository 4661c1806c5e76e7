//! Splits work between the threads that [`Records::run_in_parallel`] supplies.

use parking_lot::Mutex;

use crate::record::Records;

/// Calls `work` with each of the two inputs, possibly on two threads, and returns the outputs in the same order.
pub(crate) fn map_pair<I: Send, O: Send>(
    records: &dyn Records,
    inputs: [I; 2],
    work: impl Fn(I) -> O + Sync,
) -> [O; 2] {
    let mut outputs = [None, None];
    {
        let tasks = Mutex::new(inputs.into_iter().zip(&mut outputs));
        records.run_in_parallel(&|| {
            for (input, output) in std::iter::from_fn(|| tasks.lock().next()) {
                *output = Some(work(input));
            }
        });
    }
    outputs.map(|output| output.expect("run_in_parallel calls its work at least once"))
}
