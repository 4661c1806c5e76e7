//! Tracks which endpoints of a gateway are active, and selects the endpoint for each new connection.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use etched_client::srv::dns::SrvRecord;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

/// Timeout for connecting to an endpoint. etcd uses the system's timeout, which is two minutes.
const DIAL_TIMEOUT: Duration = Duration::from_secs(10);
/// If some SRV records have a positive weight, one in this many connections goes to a record with weight 0, as in etcd.
const ZERO_WEIGHT_ONE_IN: u32 = 100;

pub(super) struct Endpoints {
    all: Vec<Endpoint>,
    retry_delay: Duration,
    /// Round-robin counter for records with weight 0.
    round_robin: Cell<usize>,
}

struct Endpoint {
    record: SrvRecord,
    address: String,
    is_active: Cell<bool>,
}

impl Endpoints {
    pub(super) fn new(records: Vec<SrvRecord>, retry_delay: Duration) -> Self {
        let all: Vec<Endpoint> = records.into_iter().map(Endpoint::new).collect();
        let endpoints: Vec<&str> = all.iter().map(|endpoint| &*endpoint.address).collect();
        tracing::info!(?endpoints, "ready to proxy client requests");
        Self { all, retry_delay, round_robin: Cell::new(0) }
    }

    /// Connects to one of the active endpoints. Returns None if all of them fail.
    pub(super) async fn connect(&self) -> Option<TcpStream> {
        loop {
            let endpoint = self.pick(|bound| getrandom::u32().unwrap_or(0) % bound)?;
            match endpoint.connect().await {
                Ok(stream) => return Some(stream),
                Err(error) => {
                    endpoint.is_active.set(false);
                    tracing::warn!(
                        address = endpoint.address,
                        interval = ?self.retry_delay,
                        error,
                        "deactivated endpoint"
                    );
                }
            }
        }
    }

    /// Retries the inactive endpoints periodically.
    pub(super) async fn monitor(self: Rc<Self>) {
        loop {
            sleep(self.retry_delay).await;
            for at in (0..self.all.len()).filter(|at| !self.all[*at].is_active.get()) {
                let endpoints = Rc::clone(&self);
                tokio::task::spawn_local(async move { endpoints.activate(at).await });
            }
        }
    }

    async fn activate(&self, at: usize) {
        let Endpoint { address, is_active, .. } = &self.all[at];
        match self.all[at].connect().await {
            Ok(_) => {
                is_active.set(true);
                tracing::info!(address, "activated");
            }
            Err(error) => tracing::warn!(
                address,
                interval = ?self.retry_delay,
                error,
                "failed to activate endpoint (stay inactive for another interval)"
            ),
        }
    }

    /// Picks, by weight, one of the active endpoints with the lowest priority number. `random` returns a number below
    /// its argument.
    fn pick(&self, random: impl Fn(u32) -> u32) -> Option<&Endpoint> {
        let active = || self.all.iter().filter(|endpoint| endpoint.is_active.get());
        let priority = active().map(|endpoint| endpoint.record.priority).min()?;
        let candidates = active().filter(|endpoint| endpoint.record.priority == priority);
        let (weighted, unweighted): (Vec<_>, Vec<_>) =
            candidates.partition(|endpoint| endpoint.record.weight > 0);
        let total: u32 = weighted.iter().map(|endpoint| u32::from(endpoint.record.weight)).sum();
        if total == 0 || (!unweighted.is_empty() && random(ZERO_WEIGHT_ONE_IN) == 0) {
            let round_robin = self.round_robin.replace(self.round_robin.get().wrapping_add(1));
            return Some(unweighted[round_robin % unweighted.len()]);
        }
        let mut remaining = random(total);
        weighted.into_iter().find(|endpoint| {
            let weight = u32::from(endpoint.record.weight);
            let is_chosen = remaining < weight;
            remaining = remaining.saturating_sub(weight);
            is_chosen
        })
    }
}

impl Endpoint {
    fn new(record: SrvRecord) -> Self {
        let SrvRecord { host, port, .. } = &record;
        let address =
            if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        Self { record, address, is_active: Cell::new(true) }
    }

    async fn connect(&self) -> Result<TcpStream, String> {
        let address = &self.address;
        match timeout(DIAL_TIMEOUT, etched_client::connect_tcp(address)).await {
            Ok(connected) => {
                connected.map_err(|error| format!("dial tcp {address}: connect: {error}"))
            }
            Err(_) => Err(format!("dial tcp {address}: i/o timeout")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoints(records: &[(&str, u16, u16)]) -> Endpoints {
        let record = |&(host, priority, weight): &(&str, _, _)| SrvRecord {
            priority,
            host: host.to_owned(),
            port: 1,
            weight,
        };
        Endpoints::new(records.iter().map(record).collect(), Duration::from_secs(1))
    }

    fn picked(endpoints: &Endpoints, number: u32) -> Option<&str> {
        endpoints.pick(|bound| number.min(bound - 1)).map(|endpoint| &*endpoint.record.host)
    }

    #[test]
    fn active_endpoints_with_the_lowest_priority_number_are_preferred() {
        let endpoints = endpoints(&[("late", 2, 0), ("a", 1, 0), ("b", 1, 0)]);
        assert_eq!([0; 4].map(|_| picked(&endpoints, 1)), ["a", "b", "a", "b"].map(Some));
        endpoints.all[1].is_active.set(false);
        endpoints.all[2].is_active.set(false);
        assert_eq!(picked(&endpoints, 1), Some("late"));
        endpoints.all[0].is_active.set(false);
        assert_eq!(picked(&endpoints, 1), None);
    }

    #[test]
    fn connections_are_distributed_by_weight() {
        let endpoints = endpoints(&[("a", 1, 1), ("b", 1, 3)]);
        let hosts: Vec<_> = (0..4).filter_map(|number| picked(&endpoints, number)).collect();
        assert_eq!(hosts, ["a", "b", "b", "b"]);
    }

    #[test]
    fn zero_weight_endpoint_is_picked_rarely() {
        let endpoints = endpoints(&[("rare", 1, 0), ("usual", 1, 1)]);
        assert_eq!(picked(&endpoints, 0), Some("rare"));
        assert_eq!(picked(&endpoints, 1), Some("usual"));
    }
}
