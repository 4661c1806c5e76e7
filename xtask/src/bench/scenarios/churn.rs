//! Overwrites the same keys repeatedly, with a compaction after each pass, to simulate hours of a busy cluster in
//! minutes. Memory and disk usage must level off.

use super::super::load::Sample;
use super::super::server::bytes_on_disk;
use super::super::target::Bound::AtMostWhenFull;
use super::super::target::Target;
use super::{Group, MEBIBYTE, Run, Scenario, target};

pub(super) const GROUP: Group = Group {
    name: "churn",
    many_clients: false,
    prepare: |run| {
        run.store.start()?;
        run.load(&format!("fill -keys={}", run.scale.small_store_keys)).map(drop)
    },
    scenarios: &[Scenario {
        name: "churn",
        description: "overwrite all keys repeatedly, and compact after each pass",
        rounds: 1,
        targets: TARGETS,
        run: |run| {
            let keys = run.scale.small_store_keys;
            let total = run.scale.small_store_keys * run.scale.overwrites;
            churn(run, &format!("-keys={keys} -total={total}"))
        },
    }],
};

const TARGETS: &[Target] = &[
    target("memory, last quarter / second", AtMostWhenFull(1.1)),
    target("disk, last quarter / second", AtMostWhenFull(1.1)),
];

fn churn(run: &mut Run, load: &str) -> Result<(), String> {
    let directory = run.store.data_dir();
    // etcd cannot finish five million Puts within the default deadline of ten minutes.
    let args = format!("churn -deadline=2h {load} -data-dir={}", directory.display());
    let report = run.load(&args)?;
    run.add_part(report.part("puts")?, "");
    let last = report.curve.last().ok_or("the load report has no samples")?;
    run.add("memory at the end", "MiB", last.memory / MEBIBYTE);
    run.add("disk at the end", "MiB", last.disk / MEBIBYTE);
    run.add("file at the end", "MiB", bytes_on_disk(&directory.join("member/snap"))? / MEBIBYTE);
    let growth = |metric: fn(&Sample) -> f64| plateau(&report.curve, metric);
    run.add("memory, last quarter / second", "", growth(|sample| sample.memory));
    run.add("disk, last quarter / second", "", growth(|sample| sample.disk));
    Ok(())
}

/// Returns the ratio of the peak in the last quarter of a curve to the peak in the second quarter. The first quarter is
/// skipped, because it allocates the space that is later reused.
fn plateau(curve: &[Sample], metric: fn(&Sample) -> f64) -> f64 {
    let end = curve.last().map_or(0.0, |sample| sample.operations);
    let peak = |from: f64, to: f64| {
        let within = curve.iter().filter(|sample| (from..=to).contains(&(sample.operations / end)));
        within.map(metric).fold(f64::NAN, f64::max)
    };
    peak(0.75, 1.0) / peak(0.25, 0.5)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn curve(memory: &[f64]) -> Vec<Sample> {
        let points = memory.iter().zip(1_u8..);
        points
            .map(|(memory, at)| Sample { operations: f64::from(at), memory: *memory, disk: 0.0 })
            .collect()
    }

    #[test]
    fn growing_curve_has_no_plateau() {
        let growth = plateau(&curve(&[1.0, 2.0, 3.0, 4.0, 5.0, 6.0, 7.0, 8.0]), |s| s.memory);
        assert_eq!(growth.to_bits(), 2.0_f64.to_bits());
    }

    #[test]
    fn oscillating_curve_has_plateau() {
        let growth = plateau(&curve(&[1.0, 5.0, 9.0, 5.0, 9.0, 5.0, 9.0, 5.0]), |s| s.memory);
        assert_eq!(growth.to_bits(), 1.0_f64.to_bits());
    }

    #[test]
    fn plateau_of_empty_curve_is_nan() {
        assert!(plateau(&[], |s| s.memory).is_nan());
    }
}
