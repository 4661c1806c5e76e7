//! Sends spans to a collector from a dedicated thread.
//!
//! ```text
//! threads with requests ── spans ──> queue ──> thread "spans" ── OTLP over gRPC ──> collector
//! ```
//! A request never waits for the collector. Spans are dropped if the queue is full or the collector rejects their
//! batch. One message is logged when the losses begin, and another when no span has been lost for a while.
//!
//! The OpenTelemetry SDK's batch processor is not used, because it blocks its thread, so gRPC would need a second
//! thread. That processor also logs every failed batch.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use etched_member::spans::Tracer;
use etched_settings::TracingConfig;
use opentelemetry::{Context, KeyValue};
use opentelemetry_otlp::{
    RetryPolicy, SpanExporter as OtlpExporter, WithExportConfig, WithTonicConfig,
};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::resource::EnvResourceDetector;
use opentelemetry_sdk::trace::{
    Sampler, SdkTracerProvider, Span, SpanData, SpanExporter, SpanProcessor,
};
use tokio::runtime::Runtime;
use tokio::sync::{mpsc, watch};

use super::{join, runtime, spawn};

/// Maximum number of queued spans. Further spans are dropped. A full queue usually takes 8 MiB, and always less than
/// 100 MiB.
const QUEUE_SPANS_MAX: usize = 8192;
/// Maximum number of spans in a batch.
const BATCH_SPANS_MAX: usize = 512;
/// How long a span waits for more spans to fill its batch.
const BATCH_DELAY: Duration = Duration::from_millis(200);
/// How often the thread checks for a full batch during `BATCH_DELAY`.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Timeout for exporting a batch. It is long enough for the collector to restart.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of retries. Together they take longer than [`EXPORT_TIMEOUT`].
const RETRIES_MAX: usize = 10;
/// How long a stopping member waits until the last spans are sent.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);
/// Time without a lost span after which the next loss is logged again.
const QUIET_TIME: Duration = Duration::from_secs(60);

/// Exports the spans of one member. On drop, the thread sends the remaining spans and exits.
pub(crate) struct SpanSender {
    provider: SdkTracerProvider,
    samples_roots: bool,
    running: watch::Sender<()>,
    thread: JoinHandle<()>,
}

impl SpanSender {
    /// Starts the thread. If the address is invalid, logs that and returns None: as in etcd, the member then serves
    /// without tracing.
    pub(crate) fn start(config: &TracingConfig) -> Option<Self> {
        let connected = runtime().map_err(|error| error.to_string()).and_then(|runtime| {
            let exporter = exporter(config, &runtime).map_err(|error| error.to_string())?;
            Ok((runtime, exporter))
        });
        let (runtime, exporter) = connected
            .inspect_err(|error| {
                tracing::error!(
                    address = config.address,
                    error,
                    "cannot send spans; distributed tracing is off"
                );
            })
            .ok()?;
        let (sender, spans) = mpsc::channel(QUEUE_SPANS_MAX);
        let lost = Arc::<AtomicU64>::default();
        let queue = Queue { spans: sender, lost: Arc::clone(&lost) };
        let (running, stopped) = watch::channel(());
        let losses = DropReporter { unqueued: lost, address: config.address.clone(), last: None };
        let batches = BatchExporter { exporter, spans, losses };
        let thread = spawn("spans", move || {
            runtime.block_on(batches.run(stopped));
            // Only a pending connection or DNS lookup can still be running.
            runtime.shutdown_background();
        });
        let provider = SdkTracerProvider::builder()
            .with_span_processor(queue)
            .with_sampler(sampler(config.samples_per_million))
            .with_resource(resource(config))
            .build();
        tracing::debug!(
            address = config.address,
            "service-name" = config.service_name,
            "service-instance-id" = config.instance_id,
            "sampling-rate" = config.samples_per_million,
            "distributed tracing enabled"
        );
        tracing::info!("distributed tracing setup enabled");
        Some(Self { provider, samples_roots: config.samples_per_million > 0, running, thread })
    }

    pub(crate) fn tracer(&self) -> Tracer {
        Tracer::new(&self.provider, self.samples_roots)
    }

    /// Waits until the last spans are sent, but only for a short time.
    pub(crate) fn stop(self) {
        drop(self.running);
        join(self.thread);
    }
}

/// Returns a sampler that follows the client's sampling decision. If the client sent no decision, requests are sampled
/// at the given rate.
fn sampler(samples_per_million: u32) -> Sampler {
    let rate = f64::from(samples_per_million) / 1e6;
    Sampler::ParentBased(Box::new(Sampler::TraceIdRatioBased(rate)))
}

fn exporter(
    config: &TracingConfig,
    runtime: &Runtime,
) -> Result<OtlpExporter, opentelemetry_otlp::ExporterBuildError> {
    let _runtime_guard = runtime.enter();
    let mut exporter = OtlpExporter::builder()
        .with_tonic()
        .with_endpoint(endpoint(&config.address))
        .with_timeout(EXPORT_TIMEOUT)
        .with_retry_policy(RetryPolicy::recommended().with_max_retries(RETRIES_MAX))
        .build()?;
    exporter.set_resource(&resource(config));
    Ok(exporter)
}

/// Converts an address in etcd's format, which may start with a gRPC name resolver scheme, to a URL.
fn endpoint(address: &str) -> String {
    if let Some(path) = address.strip_prefix("unix:") {
        return format!("unix://{}", path.strip_prefix("//").unwrap_or(path));
    }
    let schemes = ["dns:///", "passthrough:///", "http://"];
    let plain = schemes.iter().find_map(|scheme| address.strip_prefix(scheme)).unwrap_or(address);
    let host = if plain.starts_with(':') { "localhost" } else { "" };
    format!("http://{host}{plain}")
}

/// Describes this service. As in etcd, attributes from `OTEL_RESOURCE_ATTRIBUTES` are included.
fn resource(config: &TracingConfig) -> Resource {
    let id = Some(&config.instance_id).filter(|id| !id.is_empty());
    Resource::builder_empty()
        .with_detector(Box::new(EnvResourceDetector::new()))
        .with_attribute(KeyValue::new("service.name", config.service_name.clone()))
        .with_attributes(id.map(|id| KeyValue::new("service.instance.id", id.clone())))
        .build()
}

/// A span processor that queues each finished span.
#[derive(Debug)]
struct Queue {
    spans: mpsc::Sender<SpanData>,
    lost: Arc<AtomicU64>,
}

impl SpanProcessor for Queue {
    fn on_start(&self, _: &mut Span, _: &Context) {}

    fn on_end(&self, span: SpanData) {
        if self.spans.try_send(span).is_err() {
            self.lost.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn force_flush(&self) -> OTelSdkResult {
        Ok(())
    }

    /// Does nothing: [`SpanSender::stop`] handles the shutdown.
    fn shutdown_with_timeout(&self, _: Duration) -> OTelSdkResult {
        Ok(())
    }
}

/// The state of the exporter thread.
struct BatchExporter<E> {
    exporter: E,
    spans: mpsc::Receiver<SpanData>,
    losses: DropReporter,
}

impl<E: SpanExporter> BatchExporter<E> {
    /// Exports spans until the sender of `stopped` is dropped. Then exports the remaining spans, for at most
    /// [`STOP_TIMEOUT`].
    async fn run(mut self, stopped: watch::Receiver<()>) {
        let mut stopping = stopped.clone();
        let stop_expired = async {
            // Nothing is ever sent on this channel, so the call waits until the sender is dropped.
            let _ = stopping.changed().await;
            tokio::time::sleep(STOP_TIMEOUT).await;
        };
        tokio::select! {
            () = self.send(stopped) => {}
            () = stop_expired => self.losses.record(1, "the member stops"),
        }
    }

    async fn send(&mut self, mut stopped: watch::Receiver<()>) {
        let mut batch = Vec::new();
        loop {
            tokio::select! {
                count = self.spans.recv_many(&mut batch, BATCH_SPANS_MAX) => {
                    if count == 0 {
                        return;
                    }
                }
                _ = stopped.changed(), if !self.spans.is_closed() => {
                    self.spans.close();
                    continue;
                }
            }
            wait_for_batch(batch.len(), &self.spans, &stopped).await;
            while batch.len() < BATCH_SPANS_MAX
                && let Ok(span) = self.spans.try_recv()
            {
                batch.push(span);
            }
            self.export(std::mem::take(&mut batch)).await;
        }
    }

    async fn export(&mut self, batch: Vec<SpanData>) {
        let count = batch.len() as u64;
        match tokio::time::timeout(EXPORT_TIMEOUT, self.exporter.export(batch)).await {
            Ok(Ok(())) => self.losses.record(0, "it is too slow"),
            Ok(Err(error)) => self.losses.record(count, &error.to_string()),
            Err(_) => self.losses.record(count, "it does not answer"),
        }
    }
}

/// Waits until a batch is full, or until [`BATCH_DELAY`] has passed. The batch consists of the queued spans and of
/// `batched` spans that were already removed from the queue.
async fn wait_for_batch<T>(
    batched: usize,
    spans: &mpsc::Receiver<T>,
    stopped: &watch::Receiver<()>,
) {
    let end = tokio::time::Instant::now() + BATCH_DELAY;
    while batched + spans.len() < BATCH_SPANS_MAX
        && tokio::time::Instant::now() < end
        && stopped.has_changed().is_ok()
    {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Logs dropped spans.
struct DropReporter {
    /// Number of spans that were dropped because the queue was full.
    unqueued: Arc<AtomicU64>,
    address: String,
    /// When the last span was lost. Reset to `None` once the end of the losses has been logged.
    last: Option<Instant>,
}

impl DropReporter {
    /// Records that `unsent` spans of a batch were lost because of `reason`.
    fn record(&mut self, unsent: u64, reason: &str) {
        let lost = unsent + self.unqueued.swap(0, Ordering::Relaxed);
        if lost > 0 {
            if self.last.replace(Instant::now()).is_none() {
                tracing::warn!(
                    address = self.address,
                    error = reason,
                    "spans are dropped: the collector does not take them"
                );
            }
        } else if self.last.is_some_and(|last| last.elapsed() > QUIET_TIME) {
            self.last = None;
            tracing::info!(address = self.address, "the collector takes all spans again");
        }
    }
}

#[cfg(test)]
mod tests {
    use opentelemetry::trace::{SpanKind, TraceId};
    use opentelemetry_sdk::trace::{SamplingDecision, ShouldSample as _};

    use super::*;

    #[test]
    fn endpoint_accepts_the_address_formats_of_etcd() {
        for (address, url) in [
            ("localhost:4317", "http://localhost:4317"),
            (":4317", "http://localhost:4317"),
            ("dns:///c:1", "http://c:1"),
            ("http://c:1", "http://c:1"),
            ("[::1]:4317", "http://[::1]:4317"),
            ("unix:///run/otel.sock", "unix:///run/otel.sock"),
            ("unix:/run/otel.sock", "unix:///run/otel.sock"),
            ("unix:otel.sock", "unix://otel.sock"),
        ] {
            assert_eq!(endpoint(address), url);
        }
    }

    #[tokio::test(flavor = "current_thread", start_paused = true)]
    async fn full_batch_is_exported_without_delay() {
        let (_running, stopped) = watch::channel(());
        for (additional, should_wait) in [(BATCH_SPANS_MAX - 2, true), (BATCH_SPANS_MAX - 1, false)]
        {
            let (sender, spans) = mpsc::channel(QUEUE_SPANS_MAX);
            let began = tokio::time::Instant::now();
            let arrive = async {
                tokio::time::sleep(BATCH_DELAY / 4).await;
                (0..additional).for_each(|_| sender.try_send(()).unwrap());
            };
            tokio::join!(wait_for_batch(1, &spans, &stopped), arrive);
            assert_eq!(began.elapsed() >= BATCH_DELAY, should_wait, "with {additional} more spans");
        }
    }

    #[test]
    fn sampling_rate_is_per_million() {
        for (rate, expected) in [(0, 0..=0), (10_000, 90..=110), (500_000, 4_900..=5_100)] {
            let sampler = sampler(rate);
            let is_sampled = |number: &u64| {
                let id = TraceId::from(u128::from(number.wrapping_mul(0x9e37_79b9_7f4a_7c15)));
                let result = sampler.should_sample(None, id, "", &SpanKind::Server, &[], &[]);
                result.decision == SamplingDecision::RecordAndSample
            };
            let sampled = (1..=10_000).filter(is_sampled).count();
            assert!(expected.contains(&sampled), "{sampled} of 10,000 at the rate {rate}");
        }
    }
}
