//! The process's pipeline from finished spans to the collector: the SDK's batch processor and the OTLP exporter.
//!
//! The pipeline has its own threads, so a slow collector or resolver occupies none that serves requests.

use super::connector::{TlsError, connector};
use super::settings::{Invalid, Protocol, Settings, Share};
use opentelemetry::{InstrumentationScope, KeyValue};
use opentelemetry_http::hyper::HyperClient;
use opentelemetry_otlp::{ExporterBuildError, RetryPolicy, WithExportConfig, WithHttpConfig, WithTonicConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::{OTelSdkError, OTelSdkResult};
use opentelemetry_sdk::resource::{EnvResourceDetector, TelemetryResourceDetector};
use opentelemetry_sdk::trace::{BatchSpanProcessor, SpanData, SpanExporter, SpanProcessor};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::runtime::{Handle, Runtime};

/// How long an exiting process waits for its last spans to be exported.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// The same if the last export has failed: enough for a nearby collector that has returned.
const FLUSH_TIMEOUT_FAILING: Duration = Duration::from_millis(100);

static PIPELINE: OnceLock<Pipeline> = OnceLock::new();

pub(super) struct Pipeline {
    pub roots: Share,
    pub children: Share,
    pub scope: InstrumentationScope,
    pub processor: BatchSpanProcessor,
    failing: Arc<AtomicBool>,
    /// Never dropped, because that would wait for a name lookup in progress.
    _runtime: Runtime,
}

/// The pipeline, unless tracing is off.
pub(super) fn pipeline() -> Option<&'static Pipeline> {
    PIPELINE.get()
}

#[derive(Debug, thiserror::Error)]
enum StartError {
    #[error(transparent)]
    Invalid(#[from] Invalid),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Exporter(#[from] ExporterBuildError),
    #[error("cannot start a thread: {0}")]
    Thread(#[from] std::io::Error),
}

/// Starts exporting spans if the environment asks for it. Call this once, outside an async runtime.
///
/// An invalid setting is logged and leaves tracing off. It is no reason to stop, because platforms set `OTEL_*` for all
/// their programs.
pub fn start(role: &str) {
    let settings = Settings::read(|name| std::env::var(name).ok()).map_err(StartError::from);
    match settings.and_then(|settings| settings.map(|settings| build(role, &settings)).transpose()) {
        Ok(Some(pipeline)) => assert!(PIPELINE.set(pipeline).is_ok(), "tracing is started once"),
        Ok(None) => {}
        Err(error) => tracing::error!(%error, "tracing is off"),
    }
}

/// Exports the spans that are still queued, waiting at most two seconds. Later spans are dropped.
pub fn flush() {
    if let Some(pipeline) = pipeline() {
        let patience = if pipeline.failing.load(Ordering::Relaxed) { FLUSH_TIMEOUT_FAILING } else { FLUSH_TIMEOUT };
        // The exporter logs failures.
        let _ = pipeline.processor.shutdown_with_timeout(patience);
    }
}

fn build(role: &str, settings: &Settings) -> Result<Pipeline, StartError> {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).thread_name("otlp").enable_all().build()?;
    let connector = connector(settings)?;
    let timeout = settings.timeout;
    // One retry covers a connection that the collector has closed. More would delay the exit.
    let retries = RetryPolicy::recommended().with_max_retries(1);
    let builder = opentelemetry_otlp::SpanExporter::builder();
    let entered = runtime.enter();
    let otlp = match settings.protocol {
        Protocol::Http => builder
            .with_http()
            .with_protocol(opentelemetry_otlp::Protocol::HttpBinary)
            .with_endpoint(settings.endpoint.to_string())
            .with_http_client(HyperClient::new(connector, timeout, None))
            .with_timeout(timeout)
            .with_retry_policy(retries)
            .build()?,
        Protocol::Grpc => {
            let endpoint = tonic::transport::Endpoint::from(settings.endpoint.clone()).connect_timeout(timeout);
            let channel = endpoint.timeout(timeout).connect_with_connector_lazy(connector);
            builder.with_tonic().with_channel(channel).with_timeout(timeout).with_retry_policy(retries).build()?
        }
    };
    drop(entered);
    // Only the host and port are logged: the rest of a URL may hold a secret.
    let authority = settings.endpoint.authority().map_or("", |authority| authority.as_str());
    let collector = authority.rsplit('@').next().unwrap_or_default().to_owned();
    tracing::info!(collector, protocol = ?settings.protocol, "exporting traces");
    let failing = Arc::<AtomicBool>::default();
    let mut exporter =
        Exporter { otlp, runtime: runtime.handle().clone(), timeout, collector, failing: failing.clone() };
    exporter.otlp.set_resource(&resource(role));
    Ok(Pipeline {
        roots: settings.roots,
        children: settings.children,
        scope: InstrumentationScope::builder("holdfast").with_version(crate::build::VERSION).build(),
        processor: BatchSpanProcessor::builder(exporter).build(),
        failing,
        _runtime: runtime,
    })
}

/// Describes this process. `OTEL_RESOURCE_ATTRIBUTES` overrides the defaults, and `OTEL_SERVICE_NAME` overrides both.
fn resource(role: &str) -> Resource {
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let named = std::env::var("OTEL_SERVICE_NAME").ok().filter(|name| !name.is_empty());
    Resource::builder_empty()
        .with_service_name(format!("holdfast-{role}"))
        .with_attributes([
            KeyValue::new("service.version", crate::build::VERSION),
            KeyValue::new("service.instance.id", format!("{host}:{}", std::process::id())),
            KeyValue::new("host.name", host),
            KeyValue::new("process.pid", i64::from(std::process::id())),
        ])
        .with_detectors(&[Box::new(TelemetryResourceDetector), Box::new(EnvResourceDetector::new())])
        .with_attributes(named.map(|name| KeyValue::new("service.name", name)))
        .build()
}

/// Runs the OTLP exporter on the pipeline's runtime, and logs when exports begin and cease to fail.
#[derive(Debug)]
struct Exporter {
    otlp: opentelemetry_otlp::SpanExporter,
    runtime: Handle,
    timeout: Duration,
    collector: String,
    failing: Arc<AtomicBool>,
}

impl SpanExporter for Exporter {
    /// Runs on the batch processor's thread, which has no runtime and may block.
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let exported =
            self.runtime.block_on(async { tokio::time::timeout(self.timeout, self.otlp.export(batch)).await });
        let result = exported.unwrap_or(Err(OTelSdkError::Timeout(self.timeout)));
        let collector = &self.collector;
        match (&result, self.failing.swap(result.is_err(), Ordering::Relaxed)) {
            (Err(error), false) => tracing::warn!(
                collector,
                %error,
                "cannot export traces, so spans are dropped; check the collector and OTEL_EXPORTER_OTLP_PROTOCOL"
            ),
            (Ok(()), true) => tracing::info!(collector, "exporting traces again"),
            (Err(_), true) | (Ok(()), false) => {}
        }
        result
    }
}
