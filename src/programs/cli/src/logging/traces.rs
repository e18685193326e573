//! Exports traces to an OpenTelemetry collector, with OTLP over gRPC.

use std::collections::HashMap;

use opentelemetry::propagation::TextMapPropagator;
use opentelemetry::trace::{TraceContextExt, TracerProvider};
use opentelemetry_otlp::{SpanExporter, WithExportConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::SdkTracerProvider;
use tracing::{Level, Span, Subscriber};
use tracing_opentelemetry::OpenTelemetrySpanExt;
use tracing_subscriber::Layer;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::registry::LookupSpan;

use crate::tuning::TRACE_EXPORT_TIMEOUT;
use kvorum_protocol::trace::{TRACE_TARGET, TracePropagator, set_trace_propagator};
use kvorum_types::{Error, Result};

const TRACE_PARENT: &str = "traceparent";

pub struct TraceExporter(SdkTracerProvider);

impl TraceExporter {
    /// Starts to export to `url`. Must be called inside the runtime.
    pub fn start(url: &str, is_node: bool) -> Result<Self> {
        let unusable = |reason: &dyn std::fmt::Display| {
            Error::invalid(format!("can't use {url:?} in --otlp-endpoint: {reason}"))
        };
        if !url.starts_with("http://") {
            return Err(unusable(
                &"give the gRPC address of a collector without TLS, such as http://127.0.0.1:4317",
            ));
        }
        let exporter = SpanExporter::builder()
            .with_tonic()
            .with_endpoint(url)
            .with_timeout(TRACE_EXPORT_TIMEOUT)
            .build()
            .map_err(|error| unusable(&error))?;
        let resource = Resource::builder()
            .with_service_name(if is_node { "kvorum" } else { "kvorum-cli" })
            .build();

        let provider = SdkTracerProvider::builder().with_batch_exporter(exporter);
        set_trace_propagator(W3cPropagator);
        Ok(Self(provider.with_resource(resource).build()))
    }

    pub fn layer<S: Subscriber + for<'a> LookupSpan<'a>>(&self) -> impl Layer<S> + use<S> {
        let layer = tracing_opentelemetry::layer().with_tracer(self.0.tracer("kvorum"));
        layer
            .with_location(false)
            .with_threads(false)
            .with_filter(Targets::new().with_target(TRACE_TARGET, Level::INFO))
    }

    /// Sends the remaining spans.
    pub async fn flush(self) {
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || self.0.shutdown()).await {
            tracing::warn!(%error, "can't export the last traces");
        }
    }
}

/// Passes traces between processes in the format of the W3C header `traceparent`.
struct W3cPropagator;

impl TracePropagator for W3cPropagator {
    fn current(&self) -> Option<String> {
        let context = Span::current().context();
        if !context.span().span_context().is_sampled() {
            return None;
        }
        let mut headers = HashMap::new();
        TraceContextPropagator::new().inject_context(&context, &mut headers);
        headers.remove(TRACE_PARENT)
    }

    fn set_parent(&self, span: &Span, trace_parent: &str) {
        let headers = HashMap::from([(TRACE_PARENT.to_owned(), trace_parent.to_owned())]);
        let parent = TraceContextPropagator::new()
            .extract_with_context(&opentelemetry::Context::new(), &headers);
        if let Err(error) = span.set_parent(parent) {
            tracing::debug!(%error, "can't continue a trace");
        }
    }
}
