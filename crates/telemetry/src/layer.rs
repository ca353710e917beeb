//! Exports `tracing` spans with `tracing-opentelemetry`, by the rules of [`understudy_member::trace`].

use std::cell::Cell;
use std::sync::{LazyLock, OnceLock};
use std::time::Duration;

use opentelemetry::trace::{Link, SpanBuilder, SpanKind, TraceState, Tracer, TracerProvider};
use opentelemetry::{Context, KeyValue, SpanId, TraceFlags, TraceId, Value};
use opentelemetry_sdk::trace::{
    Config, IdGenerator, RandomIdGenerator, Sampler, SamplingDecision, SamplingResult, SdkTracer, SdkTracerProvider,
    ShouldSample, Span, TracerProviderBuilder,
};
use tracing::Subscriber;
use tracing_subscriber::Layer;
use tracing_subscriber::filter::{LevelFilter, filter_fn};
use tracing_subscriber::registry::LookupSpan;
use understudy_engine::TraceContext;
use understudy_member::trace::{BACKUP, ELAPSED_FIELD, ELECTION, ELECTION_FIELD, SEED, TARGET};

/// The layer is installed with the log, before the node knows the id that its tracer needs.
static TRACER: OnceLock<SdkTracer> = OnceLock::new();
static NO_TRACER: LazyLock<SdkTracer> =
    LazyLock::new(|| SdkTracerProvider::builder().with_sampler(Sampler::AlwaysOff).build().tracer(""));

thread_local! {
    /// Set while the root of an election is built. The SDK takes ids only from its generator.
    static ROOT: Cell<Option<TraceContext>> = const { Cell::new(None) };
}

pub(crate) fn layer<S: Subscriber + for<'a> LookupSpan<'a>>() -> impl Layer<S> {
    let is_exported = filter_fn(|metadata| metadata.is_span() && metadata.target() == TARGET);
    tracing_opentelemetry::layer()
        .with_tracer(NodeTracer)
        .with_location(false)
        .with_threads(false)
        .with_target(false)
        .with_tracked_inactivity(false)
        .with_filter(is_exported.with_max_level_hint(LevelFilter::INFO))
}

/// The provider of `tracer` must come from [`provider`].
pub(crate) fn export_with(tracer: &SdkTracer) {
    TRACER.get_or_init(|| tracer.clone());
}

/// `sampler` is the value of `OTEL_TRACES_SAMPLER`.
pub(crate) fn provider(sampler: Option<&str>) -> TracerProviderBuilder {
    let builder = SdkTracerProvider::builder().with_id_generator(Ids::default());
    if sampler == Some("always_off") { builder } else { builder.with_sampler(KeepRare(Config::default().sampler)) }
}

/// Gives the spans of an election their place in its trace.
struct NodeTracer;

impl Tracer for NodeTracer {
    type Span = Span;

    fn build_with_context(&self, mut builder: SpanBuilder, parent: &Context) -> Span {
        let tracer = TRACER.get().unwrap_or_else(|| &NO_TRACER);
        let Some(root) = builder.attributes.as_deref().and_then(election_root) else {
            return tracer.build_with_context(builder, parent);
        };

        for elapsed in builder.attributes.get_or_insert_default().extract_if(.., |it| it.key.as_str() == ELAPSED_FIELD)
        {
            if let (Value::I64(micros), Some(created)) = (elapsed.value, builder.start_time) {
                builder.start_time = created.checked_sub(Duration::from_micros(micros.unsigned_abs()));
            }
        }
        if builder.name != ELECTION {
            return tracer.build_with_context(builder, &crate::spans::parent(root));
        }

        ROOT.set(Some(root));
        let span = tracer.build_with_context(builder, &Context::new());
        ROOT.set(None);
        span
    }
}

fn election_root(attributes: &[KeyValue]) -> Option<TraceContext> {
    let id = attributes.iter().find(|attribute| attribute.key.as_str() == ELECTION_FIELD)?;
    let trace_id = u128::from_str_radix(&id.value.as_str(), 16).ok()?;
    // The id of a span must not be zero.
    Some(TraceContext { trace_id, span_id: (trace_id as u64).max(1), flags: TraceFlags::SAMPLED.to_u8() })
}

#[derive(Debug, Default)]
struct Ids(RandomIdGenerator);

impl IdGenerator for Ids {
    fn new_trace_id(&self) -> TraceId {
        ROOT.get().map_or_else(|| self.0.new_trace_id(), |root| root.trace_id.into())
    }

    fn new_span_id(&self) -> SpanId {
        ROOT.get().map_or_else(|| self.0.new_span_id(), |root| root.span_id.into())
    }
}

/// Keeps elections, seeds and backups, which a ratio that suits commits would nearly always drop.
#[derive(Debug, Clone)]
struct KeepRare(Box<dyn ShouldSample>);

impl ShouldSample for KeepRare {
    fn should_sample(
        &self,
        parent: Option<&Context>,
        trace_id: TraceId,
        name: &str,
        kind: &SpanKind,
        attributes: &[KeyValue],
        links: &[Link],
    ) -> SamplingResult {
        if [SEED, BACKUP].contains(&name) || election_root(attributes).is_some() {
            let decision = SamplingDecision::RecordAndSample;
            return SamplingResult { decision, attributes: Vec::new(), trace_state: TraceState::default() };
        }
        self.0.should_sample(parent, trace_id, name, kind, attributes, links)
    }
}
