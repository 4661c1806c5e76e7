//! `cargo xtask sim [--minutes N | --seeds N]`: simulates clusters with faults, for longer than the CI gate does.
//!
//! These are the gate's simulation tests, built with optimisation, debug assertions and overflow checks. A failure
//! prints its seed. To reproduce it, run `ETCHED_SEED=... cargo test -p etched-sim --test whole_members simulated`.
//! A passing run prints a few lines for each profile: its seeds, its exemptions and its rarest branch.

use crate::tools;

/// How long to run.
#[derive(Debug, PartialEq, Eq)]
enum Length {
    /// Run each test with new seeds for this many minutes.
    Minutes(u64),
    /// Run the seeds from 1 to this number.
    Seeds(u64),
}

/// Runs the simulations.
pub(crate) fn run(arguments: &[String]) -> Result<(), String> {
    match length(arguments)? {
        Length::Minutes(minutes) => {
            println!(
                "running each test with new seeds for {minutes} minutes; a failure prints its seed"
            );
            test("ETCHED_SIM_SECONDS", minutes * 60)
        }
        Length::Seeds(seeds) => test("ETCHED_SIM_SEEDS", seeds),
    }
}

fn test(variable: &str, value: u64) -> Result<(), String> {
    let mut command = tools::cargo(&["test", "--profile", "sim", "-p", "etched-sim"]);
    command.args(["--test", "whole_members", "simulated_", "--", "--nocapture"]);
    command.env(variable, value.to_string());
    let status = command.status().map_err(|error| format!("cargo: {error}"))?;
    if status.success() { Ok(()) } else { Err("a simulated cluster failed".to_owned()) }
}

fn length(arguments: &[String]) -> Result<Length, String> {
    let args: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let (flag, number) = match *args.as_slice() {
        [] => return Ok(Length::Minutes(1)),
        [flag, number] => (flag, number.parse().ok().filter(|number| *number > 0)),
        _ => ("", None),
    };
    let length = match flag {
        "--minutes" => number.map(Length::Minutes),
        "--seeds" => number.map(Length::Seeds),
        _ => None,
    };
    length.ok_or("usage: cargo xtask sim [--minutes N | --seeds N]".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_accept_minutes_or_seeds() {
        let parse =
            |args: &[&str]| length(&args.iter().map(|arg| (*arg).to_owned()).collect::<Vec<_>>());
        assert_eq!(parse(&[]), Ok(Length::Minutes(1)));
        assert_eq!(parse(&["--minutes", "5"]), Ok(Length::Minutes(5)));
        assert_eq!(parse(&["--seeds", "1000"]), Ok(Length::Seeds(1000)));
        for invalid in [&["--minutes"][..], &["--seeds", "0"], &["7"], &["--minutes", "1", "x"]] {
            assert!(parse(invalid).is_err(), "{invalid:?}");
        }
    }
}
