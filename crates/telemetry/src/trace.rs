//! Distributed traces, exported over OTLP and configured by the standard `OTEL_*` variables.
//!
//! A mount decides whether to sample a request, and only a sampled request carries a [`TraceContext`] in its frames.
//!
//! Invariants:
//! * A span that is not sampled allocates nothing, takes no lock and reads no clock.
//! * Ending a span never blocks. Spans wait in a bounded queue, and are dropped while it is full.
//! * A setting or a collector that does not work is logged, and never stops the process.

mod connector;
mod export;
mod settings;
mod span;

pub use export::{flush, start};
pub use holdfast_wire::frame::TraceContext;
pub use span::{Kind, Span, id};
