//! The traces of the kernel's sampled requests, by request number, so that their calls join them on any thread.

use holdfast_telemetry::trace::TraceContext;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

/// The sampled requests in flight. While there is none, a call pays one atomic load.
#[derive(Debug, Default)]
pub struct RequestTraces {
    traces: Mutex<BTreeMap<u64, TraceContext>>,
    any: AtomicBool,
}

impl RequestTraces {
    /// Makes the calls of this request ([`crate::Client::call_for`]) part of a trace, until [`Self::end`].
    pub fn begin(&self, request: u64, trace: TraceContext) {
        self.change(|traces| traces.insert(request, trace));
    }

    /// The request has been answered.
    pub fn end(&self, request: u64) {
        self.change(|traces| traces.remove(&request));
    }

    fn change(&self, change: impl FnOnce(&mut BTreeMap<u64, TraceContext>) -> Option<TraceContext>) {
        let mut traces = self.traces.lock();
        change(&mut traces);
        self.any.store(!traces.is_empty(), Ordering::Release);
    }

    pub(crate) fn of(&self, request: u64) -> TraceContext {
        if !self.any.load(Ordering::Acquire) {
            return TraceContext::default();
        }
        self.traces.lock().get(&request).copied().unwrap_or_default()
    }
}
