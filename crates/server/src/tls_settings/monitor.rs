//! The thread that monitors the certificates, even when there are no new connections.
//!
//! It reloads changed files, so that a bad renewal is logged immediately and a revocation ends open connections. It
//! also renews generated certificates, and warns once a day about any other certificate that expires soon.

use std::collections::BTreeMap;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use etched_tls::Expiry;

use super::port::PortTls;

const INTERVAL: Duration = Duration::from_secs(2);
/// The pause after an attempt to renew a generated certificate.
const RENEW_RETRY_INTERVAL: Duration = Duration::from_secs(600);
const WARN_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// The maximum number of warnings per port and day. Once this limit is reached, expiring certificates of callers are
/// reported only in the metrics.
const WARNINGS_MAX: usize = 256;

/// Starts the thread, if there are certificates. It exits when the sender is dropped.
pub(super) fn start(ports: Vec<PortTls>) -> Option<mpsc::Sender<()>> {
    if ports.is_empty() {
        return None;
    }
    let monitor = |tls| Monitor { tls, renewed: None, warned: BTreeMap::new() };
    let mut monitors: Vec<_> = ports.into_iter().map(monitor).collect();
    let (sender, dropped) = mpsc::channel();
    let run = move || {
        while dropped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
            monitors.iter_mut().for_each(Monitor::check);
        }
    };
    if let Err(error) = std::thread::Builder::new().name("certificates".to_owned()).spawn(run) {
        tracing::error!(%error, "cannot start the thread that warns of expiring certificates");
    }
    Some(sender)
}

struct Monitor {
    tls: PortTls,
    renewed: Option<Instant>,
    /// The time at which each warning was logged. The key consists of the message, the kind of certificate, and the
    /// certificate's expiry.
    warned: BTreeMap<(&'static str, &'static str, Expiry), Instant>,
}

impl Monitor {
    fn check(&mut self) {
        let report = self.tls.report();
        if let Some(generated) = &self.tls.generated
            && report.own.as_ref().is_some_and(Expiry::is_near)
            && self.renewed.is_none_or(|at| at.elapsed() >= RENEW_RETRY_INTERVAL)
        {
            self.renewed = Some(Instant::now());
            if let Err(error) = generated.ensure() {
                tracing::error!(%error, "failed to renew the generated certificate");
            }
            return;
        }
        self.warned.retain(|_, at| at.elapsed() < WARN_INTERVAL);
        self.warn("own", report.own.as_slice());
        self.warn("ca", &report.authorities);
        if self.warned.len() < WARNINGS_MAX {
            self.warn("caller", &report.callers);
        }
    }

    fn warn(&mut self, kind: &'static str, expiries: &[Expiry]) {
        for expiry in expiries.iter().filter(|expiry| expiry.is_near()) {
            let message = match expiry.left() {
                0.. => "a certificate expires soon",
                _ => "a certificate has expired",
            };
            self.warned.entry((message, kind, expiry.clone())).or_insert_with(|| {
                let port = self.tls.port;
                let name = &expiry.name;
                tracing::warn!(port, kind, name, "not-after" = expiry.date(), "{message}");
                Instant::now()
            });
        }
    }
}
