//! A span that costs nothing unless it is sampled.
//!
//! A request moves between threads and is served in steps, so spans are values with explicit parents and times.

use super::export::{Pipeline, pipeline};
use holdfast_types::prng::Prng;
use holdfast_wire::frame::TraceContext;
use opentelemetry::KeyValue;
use opentelemetry::trace::{Link, SpanContext, SpanKind, Status, TraceFlags, TraceState};
use opentelemetry_sdk::trace::{SpanData, SpanEvents, SpanLinks, SpanProcessor};
use std::cell::RefCell;
use std::fmt::Display;
use std::hash::{BuildHasher, RandomState};
use std::ops::Range;
use std::time::{Instant, SystemTime};

/// A span's place in a request between two processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// It waits for another process.
    Client,
    /// It serves another process.
    Server,
    /// It is a part of its parent.
    Internal,
}

/// A span, which ends when it is dropped. The default is not sampled.
#[derive(Default)]
pub struct Span {
    context: TraceContext,
    recording: Option<Box<Recording>>,
}

struct Recording {
    pipeline: &'static Pipeline,
    name: String,
    kind: Kind,
    parent: u64,
    start: Instant,
    end: Option<Instant>,
    attributes: Vec<KeyValue>,
    links: SpanLinks,
    status: Status,
}

/// A random number other than 0.
fn random() -> u64 {
    thread_local! {
        static PRNG: RefCell<Prng> = RefCell::new(Prng::new(RandomState::new().hash_one(SystemTime::now())));
    }
    PRNG.with_borrow_mut(Prng::next_u64).max(1)
}

fn sampled(context: TraceContext) -> SpanContext {
    SpanContext::new(context.trace.into(), context.span.into(), TraceFlags::SAMPLED, false, TraceState::NONE)
}

/// The trace's id as collectors show it, for a log line. `None` if there is no trace.
pub fn id(context: TraceContext) -> Option<String> {
    (context.trace != 0).then(|| format!("{:032x}", context.trace))
}

impl Span {
    /// Begins a trace, if the sampler selects it.
    pub fn root(kind: Kind, name: impl Display) -> Self {
        let Some(pipeline) = pipeline() else { return Self::default() };
        let low = random();
        if !pipeline.roots.includes(low) {
            return Self::default();
        }
        let parent = TraceContext { trace: u128::from(random()) << 64 | u128::from(low), span: 0 };
        Self::begin(pipeline, parent, kind, &name)
    }

    /// Continues the trace of `parent`, if it has one. A process that does not record it still passes it on.
    pub fn child(parent: TraceContext, kind: Kind, name: impl Display) -> Self {
        if parent.trace == 0 || parent.span == 0 {
            return Self::default();
        }
        match pipeline().filter(|pipeline| pipeline.children.includes(parent.trace as u64)) {
            Some(pipeline) => Self::begin(pipeline, parent, kind, &name),
            None => Self { context: parent, recording: None },
        }
    }

    #[cold]
    fn begin(pipeline: &'static Pipeline, parent: TraceContext, kind: Kind, name: &dyn Display) -> Self {
        let recording = Recording {
            pipeline,
            name: name.to_string(),
            kind,
            parent: parent.span,
            start: Instant::now(),
            end: None,
            attributes: Vec::new(),
            links: SpanLinks::default(),
            status: Status::Unset,
        };
        Self { context: TraceContext { span: random(), ..parent }, recording: Some(Box::new(recording)) }
    }

    /// The parent for this span's children, here or in another process. All zero if it is not sampled.
    pub fn context(&self) -> TraceContext {
        self.context
    }

    /// Whether the span is part of a sampled trace.
    pub fn is_sampled(&self) -> bool {
        self.context.trace != 0
    }

    fn change(&mut self, change: impl FnOnce(&mut Recording)) -> &mut Self {
        if let Some(recording) = &mut self.recording {
            change(recording);
        }
        self
    }

    /// Adds a text attribute.
    pub fn text(&mut self, key: &'static str, value: impl Display) -> &mut Self {
        self.change(|span| span.attributes.push(KeyValue::new(key, value.to_string())))
    }

    /// Adds a numeric attribute.
    pub fn number(&mut self, key: &'static str, value: u64) -> &mut Self {
        self.change(|span| span.attributes.push(KeyValue::new(key, value.cast_signed())))
    }

    /// Links to a span of another trace, if `other` is sampled.
    pub fn link(&mut self, other: TraceContext) -> &mut Self {
        self.change(|span| span.links.links.extend((other.trace != 0).then(|| Link::with_context(sampled(other)))))
    }

    /// Marks the span as failed.
    pub fn fail(&mut self, error: impl Display) -> &mut Self {
        self.change(|span| span.status = Status::error(error.to_string()))
    }

    /// Sets the span's times, in place of those of its creation and its drop.
    pub fn during(&mut self, times: Range<Instant>) -> &mut Self {
        self.change(|span| (span.start, span.end) = (times.start, Some(times.end)))
    }

    /// Records a finished part of this span.
    pub fn part(&self, name: &'static str, times: Range<Instant>) {
        Self::child(self.context, Kind::Internal, name).during(times);
    }
}

impl Drop for Span {
    fn drop(&mut self) {
        if let Some(recording) = self.recording.take() {
            recording.finish(self.context);
        }
    }
}

impl Recording {
    #[cold]
    fn finish(self, context: TraceContext) {
        let now = Instant::now();
        let wall = SystemTime::now();
        let at = |instant: Instant| wall.checked_sub(now.saturating_duration_since(instant)).unwrap_or(wall);
        self.pipeline.processor.on_end(SpanData {
            span_context: sampled(context),
            parent_span_id: self.parent.into(),
            parent_span_is_remote: self.kind == Kind::Server && self.parent != 0,
            span_kind: match self.kind {
                Kind::Client => SpanKind::Client,
                Kind::Server => SpanKind::Server,
                Kind::Internal => SpanKind::Internal,
            },
            name: self.name.into(),
            start_time: at(self.start),
            end_time: at(self.end.unwrap_or(now).max(self.start)),
            attributes: self.attributes,
            dropped_attributes_count: 0,
            events: SpanEvents::default(),
            links: self.links,
            status: self.status,
            instrumentation_scope: self.pipeline.scope.clone(),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_without_tracing_starts_no_trace_but_passes_one_on() {
        assert_eq!(Span::root(Kind::Server, "request").context(), TraceContext::default());
        let parent = TraceContext { trace: 7, span: 8 };
        assert_eq!(Span::child(parent, Kind::Server, "request").context(), parent);
        assert!(!Span::child(TraceContext { span: 0, ..parent }, Kind::Server, "request").is_sampled());
    }
}
