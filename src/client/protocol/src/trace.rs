//! Passes distributed traces from one process to the next.
//!
//! kvorum creates spans with the `tracing` crate. A program that exports spans, for example with OpenTelemetry,
//! installs a [`TracePropagator`]. So the client library itself doesn't depend on OpenTelemetry.

use std::sync::OnceLock;

use tracing::Span;

/// The `tracing` target of all spans that are meant for distributed traces.
pub const TRACE_TARGET: &str = "distributed_trace";

/// Converts between spans and the `traceparent` format of W3C Trace Context.
pub trait TracePropagator: Send + Sync + 'static {
    /// Returns the `traceparent` of the current span, or `None` if the span is not being recorded.
    fn current(&self) -> Option<String>;

    /// Makes a new span the child of a span in another process. Ignores a malformed `trace_parent`.
    fn set_parent(&self, span: &Span, trace_parent: &str);
}

static PROPAGATOR: OnceLock<Box<dyn TracePropagator>> = OnceLock::new();

/// Installs the propagator of this process. From then on, each request carries the current trace. Returns `false`,
/// and has no effect, if a propagator is already installed.
pub fn set_trace_propagator(propagator: impl TracePropagator) -> bool {
    PROPAGATOR.set(Box::new(propagator)).is_ok()
}

/// Whether this process exports traces.
pub fn is_enabled() -> bool {
    PROPAGATOR.get().is_some()
}

/// Returns the `traceparent` of the current span, or `None` if it is not part of an exported trace.
pub fn current() -> Option<String> {
    PROPAGATOR.get()?.current()
}

/// Makes a new span the child of a span in another process.
pub fn set_parent(span: &Span, trace_parent: &str) {
    if let Some(propagator) = PROPAGATOR.get() {
        propagator.set_parent(span, trace_parent);
    }
}

/// Returns the span that `create` creates if the current span is part of an exported trace. Otherwise, returns a
/// disabled span.
pub fn child(create: impl FnOnce() -> Span) -> Span {
    if is_enabled() && !Span::current().is_none() {
        create()
    } else {
        Span::none()
    }
}
