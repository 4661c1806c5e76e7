//! The metrics of a running backup.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use axum::Router;
use axum::http::header::CONTENT_TYPE;
use axum::routing::get;
use etched_prometheus::Family;
use tokio::net::TcpListener;

use super::active_timeline::ActiveTimeline;
use crate::names::now;

const METRICS_TYPE: &str = "text/plain; version=0.0.4";

/// An atomic counter or gauge.
#[derive(Debug, Default)]
pub(super) struct Metric(AtomicI64);

impl Metric {
    pub(super) fn add(&self, delta: i64) {
        self.0.fetch_add(delta, Ordering::Relaxed);
    }

    fn set(&self, value: i64) {
        self.0.store(value, Ordering::Relaxed);
    }

    fn get(&self) -> i64 {
        self.0.load(Ordering::Relaxed)
    }
}

#[derive(Debug, Default)]
pub(super) struct Metrics {
    pub(super) bases: Metric,
    pub(super) errors: Metric,
    pub(super) gaps: Metric,
    pub(super) losses: Metric,
    pub(super) clock_steps: Metric,
    abandoned: Metric,
    started: Metric,
    /// The time up to which all changes are stored, or 0 if this process has not stored anything.
    stored_until: Metric,
    revision: Metric,
}

impl Metrics {
    /// Updates the progress gauges from the active timeline.
    pub(super) fn update(&self, active: &ActiveTimeline) {
        if !active.writer.has_changes() && active.bases.revision().is_some() {
            self.stored_until.set(active.writer.until());
            self.revision.set(active.writer.end().main - 1);
        }
    }

    pub(super) fn set_abandoned(&self, timelines: usize) {
        self.abandoned.set(i64::try_from(timelines).unwrap_or(i64::MAX));
    }

    pub(super) fn has_abandoned(&self) -> bool {
        self.abandoned.get() > 0
    }

    fn render(&self) -> String {
        let until = self.stored_until.get();
        // Use the absolute value, because the backup's last timestamp may be in the future after the clock was set
        // back.
        let behind =
            (now() - if until > 0 { until } else { self.started.get() }).abs() as f64 / 1000.0;
        let mut text = String::new();
        for (name, kind, help, value) in [
            (
                "behind_seconds",
                "gauge",
                "How far the backup lags. Changes made within this time may not be stored yet.",
                behind,
            ),
            (
                "stored_until_seconds",
                "gauge",
                "Unix time up to which all changes are stored.",
                until as f64 / 1000.0,
            ),
            ("revision", "gauge", "The last stored revision.", self.revision.get() as f64),
            (
                "abandoned_timelines",
                "gauge",
                "Timelines whose data the cluster lost, until that data is restored or the loss is accepted.",
                self.abandoned.get() as f64,
            ),
            (
                "bases_total",
                "counter",
                "Bases (full copies of the data) written to the backup.",
                self.bases.get() as f64,
            ),
            (
                "errors_total",
                "counter",
                "Failed attempts to write, read or delete backup data.",
                self.errors.get() as f64,
            ),
            (
                "gaps_total",
                "counter",
                "Times that the cluster compacted revisions before they were backed up.",
                self.gaps.get() as f64,
            ),
            (
                "losses_total",
                "counter",
                "Times that a required object was missing or corrupt.",
                self.losses.get() as f64,
            ),
            (
                "clock_steps_total",
                "counter",
                "Times that the system clock jumped.",
                self.clock_steps.get() as f64,
            ),
        ] {
            Family::new(&mut text, format!("etched_backup_{name}"), kind, help).sample("", value);
        }
        text
    }
}

/// Serves `/metrics` in the background.
pub(super) async fn serve(address: &str, shared_metrics: Arc<Metrics>) -> io::Result<()> {
    let listener = TcpListener::bind(address).await?;
    shared_metrics.started.set(now());
    let metrics =
        get(move || async move { ([(CONTENT_TYPE, METRICS_TYPE)], shared_metrics.render()) });
    let router = Router::new().route("/metrics", metrics);
    tokio::spawn(async move { axum::serve(listener, router).await });
    Ok(())
}
