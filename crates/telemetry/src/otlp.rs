//! Exports spans over OTLP (gRPC or HTTP), configured by the standard `OTEL_*` environment variables.
//!
//! Without an endpoint, nothing is set up. The SDK keeps spans in a bounded queue and exports them in batches from its
//! own thread. If the collector is unreachable, the spans are dropped, and the log reports this once.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use opentelemetry::KeyValue;
use opentelemetry::trace::TracerProvider;
use opentelemetry_otlp::{Protocol, SpanExporter, WithExportConfig, WithHttpConfig, WithTonicConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{BatchConfigBuilder, BatchSpanProcessor, SdkTracer, SdkTracerProvider, SpanData};
use understudy_types::NodeId;
use understudy_types::text::{TlsSettingNames, one_line};
use url::{Position, Url};

use crate::collector_http::{HttpCollector, LastFailure};
use crate::instruments::Instruments;

/// The service name if the environment sets none.
const SERVICE_NAME: &str = "understudy";
/// The standard's default. The exporter sets it only on a connection that it makes itself.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the process waits at its end for the last spans to be exported.
const LAST_EXPORT_TIMEOUT: Duration = Duration::from_secs(2);
const TLS_VARIABLES: TlsSettingNames =
    TlsSettingNames { ca: "OTEL_EXPORTER_OTLP_CERTIFICATE", cert: "OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE" };

/// The `OTEL_*` environment variables name no collector that can be used.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot export traces to {endpoint}: {why}; set OTEL_EXPORTER_OTLP_ENDPOINT to http://host:port or \
     https://host:port, the port of a collector for OTEL_EXPORTER_OTLP_PROTOCOL (by default grpc), or unset it"
)]
pub struct ExportError {
    endpoint: String,
    why: String,
}

impl ExportError {
    fn new(endpoint: &str, why: &str) -> Self {
        Self { endpoint: without_secrets(endpoint, endpoint), why: explain(why, endpoint) }
    }
}

/// Prepares the error of a library for the operator.
fn explain(error: &str, endpoint: &str) -> String {
    one_line(&TLS_VARIABLES.reword(&without_secrets(error, endpoint)))
}

fn has_credentials(url: &Url) -> bool {
    !url.username().is_empty() || url.password().is_some()
}

/// Hides what `text` quotes of the credentials, the path and the query of `endpoint`, in which some collectors take a token.
/// Nothing is shown of an endpoint that is no valid URL.
fn without_secrets(text: &str, endpoint: &str) -> String {
    let endpoint = endpoint.trim().trim_end_matches('/');
    let Some(url) = Url::parse(endpoint).ok().filter(Url::has_host) else { return text.replace(endpoint, "***") };

    let credentials = if has_credentials(&url) { "***@" } else { "" };
    let origin = format!("{}://{credentials}{}", url.scheme(), &url[Position::BeforeHost..Position::AfterPort]);
    let rest = url[Position::BeforePath..].trim_end_matches('/');
    match rest {
        "" | "/v1/traces" => text.replace(endpoint, &(origin + rest)),
        _ => text.replace(endpoint, &(origin + "/***")).replace(rest, "/***"),
    }
}

/// The kind of process that exports spans. It determines the attributes of the resource.
#[derive(Debug, Clone, Copy)]
pub enum ProcessKind<'a> {
    Node {
        name: &'a str,
        id: NodeId,
    },
    /// A CLI command.
    Command,
}

/// The running SDK.
#[derive(Debug, Clone)]
pub struct Export {
    provider: SdkTracerProvider,
    tracer: SdkTracer,
    endpoint: String,
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|text| !text.trim().is_empty())
}

/// The endpoint for spans; `None` if traces are not enabled.
pub(crate) fn endpoint() -> Option<String> {
    let disabled = variable("OTEL_SDK_DISABLED").is_some_and(|text| text.eq_ignore_ascii_case("true"));
    let none = variable("OTEL_TRACES_EXPORTER").is_some_and(|text| text == "none");
    setting(variable, "ENDPOINT").filter(|_| !disabled && !none)
}

/// A setting of the exporter: that for traces, or else that for all signals.
pub(crate) fn setting(variable: impl Fn(&str) -> Option<String>, name: &str) -> Option<String> {
    variable(&format!("OTEL_EXPORTER_OTLP_TRACES_{name}")).or_else(|| variable(&format!("OTEL_EXPORTER_OTLP_{name}")))
}

pub(crate) fn export_timeout(variable: impl Fn(&str) -> Option<String>) -> Duration {
    setting(variable, "TIMEOUT").and_then(|ms| ms.trim().parse().ok()).map_or(EXPORT_TIMEOUT, Duration::from_millis)
}

fn exporter(endpoint: &str, http_failure: LastFailure) -> Result<SpanExporter, String> {
    let protocol = setting(variable, "PROTOCOL").map(|text| text.trim().to_ascii_lowercase());
    let built = match protocol.as_deref().unwrap_or("grpc") {
        "grpc" => match crate::collector_tls::channel(endpoint, variable)? {
            Some(channel) => SpanExporter::builder().with_tonic().with_channel(channel).build(),
            None => SpanExporter::builder().with_tonic().build(),
        },
        "http/protobuf" => {
            let collector = HttpCollector::new(endpoint, variable, http_failure).map_err(|error| error.to_string())?;
            SpanExporter::builder().with_http().with_protocol(Protocol::HttpBinary).with_http_client(collector).build()
        }
        other => return Err(format!("the protocol {other:?} is neither grpc nor http/protobuf")),
    };
    built.map_err(|error| error.to_string())
}

/// The SDK allocates its whole queue at once, so a mistyped size would abort the process.
fn batch_config(queue_size: Option<&str>) -> BatchConfigBuilder {
    const QUEUED_SPANS_MAX: usize = 1 << 16;
    match queue_size.and_then(|size| size.parse::<usize>().ok()) {
        Some(size) => BatchConfigBuilder::default().with_max_queue_size(size.clamp(1, QUEUED_SPANS_MAX)),
        None => BatchConfigBuilder::default(),
    }
}

impl Export {
    /// Starts the SDK if the environment sets an endpoint. Needs a Tokio runtime. The connection is made later.
    pub fn from_environment(
        process: ProcessKind<'_>,
        instruments: &Arc<Instruments>,
    ) -> Result<Option<Self>, ExportError> {
        let Some(endpoint) = endpoint() else { return Ok(None) };
        let http_failure = LastFailure::default();
        let exporter = exporter(&endpoint, http_failure.clone()).map_err(|why| ExportError::new(&endpoint, &why))?;
        let exporter = Counted {
            exporter,
            endpoint: endpoint.clone(),
            http_failure,
            instruments: Arc::clone(instruments),
            failing: AtomicBool::new(false),
        };

        // The SDK reads the sampler and its limits from the environment.
        let batches = batch_config(variable("OTEL_BSP_MAX_QUEUE_SIZE").as_deref()).build();
        let processor = BatchSpanProcessor::builder(exporter).with_batch_config(batches).build();
        let provider = crate::layer::provider(variable("OTEL_TRACES_SAMPLER").as_deref())
            .with_resource(resource(process))
            .with_span_processor(processor)
            .build();
        let tracer = provider.tracer(SERVICE_NAME);

        tracing::info!(endpoint = %without_secrets(&endpoint, &endpoint), "exporting traces");
        if Url::parse(&endpoint).is_ok_and(|url| has_credentials(&url)) {
            tracing::warn!("a password in the endpoint of traces logs nobody in; use OTEL_EXPORTER_OTLP_HEADERS");
        }
        Ok(Some(Self { provider, tracer, endpoint }))
    }

    pub fn tracer(&self) -> &SdkTracer {
        &self.tracer
    }

    /// The error for a collector that has accepted nothing.
    pub(crate) fn unanswered(&self) -> ExportError {
        ExportError::new(&self.endpoint, "no collector has accepted them")
    }

    /// Exports the remaining spans and stops, within [`LAST_EXPORT_TIMEOUT`].
    pub async fn stop(self) {
        // The shutdown blocks until the exporter's thread has ended.
        let stopped =
            tokio::task::spawn_blocking(move || self.provider.shutdown_with_timeout(LAST_EXPORT_TIMEOUT)).await;
        if !matches!(stopped, Ok(Ok(()))) {
            tracing::debug!(?stopped, "the last spans were not exported");
        }
    }
}

fn resource(process: ProcessKind<'_>) -> Resource {
    let named = variable("OTEL_SERVICE_NAME").is_some()
        || variable("OTEL_RESOURCE_ATTRIBUTES").is_some_and(|text| text.contains("service.name="));
    let builder = Resource::builder().with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")));
    let builder = if named { builder } else { builder.with_service_name(SERVICE_NAME) };
    match process {
        ProcessKind::Node { name, id } => builder.with_attributes([
            KeyValue::new("service.instance.id", id.to_string()),
            KeyValue::new("understudy.node.name", name.to_owned()),
            KeyValue::new("understudy.node.id", id.to_string()),
        ]),
        ProcessKind::Command => builder,
    }
    .build()
}

/// Counts exported batches, and logs when exports begin to fail and when they work again.
#[derive(Debug)]
struct Counted {
    exporter: SpanExporter,
    endpoint: String,
    http_failure: LastFailure,
    instruments: Arc<Instruments>,
    failing: AtomicBool,
}

impl opentelemetry_sdk::trace::SpanExporter for Counted {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let spans = batch.len() as u64;
        let outcome = self.exporter.export(batch).await;
        let failed = outcome.is_err();
        match &outcome {
            Ok(()) => self.instruments.exports_ok.increment(),
            Err(_) => {
                self.instruments.exports_failed.increment();
                self.instruments.spans_dropped.add(spans);
            }
        }
        match (&outcome, self.failing.swap(failed, Ordering::Relaxed)) {
            (Err(error), false) => {
                let cause = self.http_failure.take().unwrap_or_else(|| error.to_string());
                tracing::warn!(error = %explain(&cause, &self.endpoint), "cannot export traces; they are dropped");
            }
            (Ok(()), true) => tracing::info!("exporting traces again"),
            (Err(_), true) | (Ok(()), false) => {}
        }
        outcome
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.exporter.shutdown_with_timeout(timeout)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.exporter.set_resource(resource);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_shows_no_secret_of_the_endpoint() {
        for (endpoint, shown) in [
            ("https://me:secret@host:4318", "https://***@host:4318"),
            ("me:secret@host:4317", "***"),
            ("http://me:a secret/with?more@signs@host/", "***/"),
            ("http://secret@host/v1/traces?key=secret", "http://***@host/***"),
            ("http://host:4318/in?user=me@example.org&key=secret", "http://host:4318/***"),
            ("https://host/receiver/secret", "https://host/***"),
            ("https://host/v1/traces", "https://host/v1/traces"),
            ("http://host:4317", "http://host:4317"),
        ] {
            let error = ExportError::new(endpoint, &format!("'{endpoint}' is invalid"));
            assert_eq!(error.endpoint, shown);
            assert_eq!(error.why, format!("'{shown}' is invalid"));
        }
    }
}
