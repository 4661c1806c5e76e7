//! The request rate at which both servers are compared: a fraction of etcd's maximum throughput in the same run.

use std::collections::BTreeMap;

/// The fraction of etcd's maximum throughput. At saturation, latency mostly reflects the queue length. Far below
/// saturation, latency reveals little.
const FRACTION_OF_MAXIMUM: f64 = 0.7;

/// The request rate for each scenario. etcd's first round determines the rate, which both servers then use in every
/// round.
#[derive(Debug, Default)]
pub(super) struct Rates {
    known: BTreeMap<&'static str, f64>,
}

impl Rates {
    /// Returns the rate for a scenario. etcd's maximum must have been measured first.
    pub(super) fn rate(
        &mut self,
        scenario: &'static str,
        is_etcd: bool,
        maximum: f64,
    ) -> Result<f64, String> {
        if is_etcd && maximum > 0.0 {
            self.known.entry(scenario).or_insert(maximum * FRACTION_OF_MAXIMUM);
        }
        let known = self.known.get(scenario).copied();
        known.ok_or_else(|| {
            "cannot choose a request rate without etcd's maximum throughput".to_owned()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_for_both_servers_comes_from_the_first_etcd_measurement() {
        let mut rates = Rates::default();
        assert_eq!(rates.rate("put", true, 1000.0), Ok(700.0));
        assert_eq!(rates.rate("put", false, 9000.0), Ok(700.0));
        assert_eq!(rates.rate("put", true, 2000.0), Ok(700.0));
    }

    #[test]
    fn rate_requires_etcd_measurement() {
        assert!(Rates::default().rate("put", false, 9000.0).is_err());
        assert!(Rates::default().rate("put", true, 0.0).is_err());
    }

    #[test]
    fn rates_are_per_scenario() {
        let mut rates = Rates::default();
        rates.rate("put", true, 1000.0).unwrap();
        assert!(rates.rate("get", false, 1.0).is_err());
    }
}
