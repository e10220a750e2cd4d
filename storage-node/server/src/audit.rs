//! Reports refusals and administrative requests to the metadata servers, which record them as events.

use crate::clock::now;
use crate::control::Control;
use holdfast_wire::admin::AdminRequest;
use holdfast_wire::credential::{AuditReport, Caller};
use holdfast_wire::refusals::Refusals;
use parking_lot::Mutex;
use std::sync::Arc;

/// The reason in the event of a refused chunk request.
pub(crate) const CHUNK_REFUSED: &str = "permission denied: a chunk request needs a session of its sender's credential, \
                                        on the chunk's volume, with that access";

/// The node's recent refusals. A report that no leader receives leaves only its log line.
pub(crate) struct Audit {
    control: Arc<Control>,
    refusals: Mutex<Refusals>,
}

impl Audit {
    pub fn new(control: Arc<Control>) -> Self {
        Self { control, refusals: Mutex::default() }
    }

    /// Reports a refusal, unless the caller has had too many.
    pub fn refused(&self, caller: Caller, reason: &str) {
        if self.refusals.lock().admit(now(), caller, reason) {
            self.report_refusal(caller, reason.into(), 0);
        }
    }

    /// Reports how many refusals were left out, when that is due.
    pub fn tick(&self) {
        let due = self.refusals.lock().take_summaries(now());
        for (caller, reason, omitted) in due {
            self.report_refusal(caller, reason, omitted);
        }
    }

    fn report_refusal(&self, caller: Caller, reason: String, omitted: u64) {
        tracing::warn!(from = caller.certificate_name(), omitted, "{reason}");
        self.control.tell(&AdminRequest::ReportAudit(AuditReport::Refused { caller, reason, omitted }));
    }

    /// Reports that a caller has started the scrubs.
    pub fn scrub_started(&self, caller: Caller) {
        self.control.tell(&AdminRequest::ReportAudit(AuditReport::ScrubStarted { caller }));
    }
}
