//! What this mount has opened for writing and locked under the volume lease, without telling the metadata service.
//!
//! The service needs that to decide whether another, absent mount may resume. It is reported before the lease ends.

use holdfast_types::InodeId;
use holdfast_wire::resume::{USES_MAX, Use, UseReport};
use std::collections::BTreeSet;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Report {
    #[default]
    None,
    InFlight(u64),
    /// Answered, for this event.
    Done(u64),
}

/// The uses since the last report.
#[derive(Default)]
pub(crate) struct Uses {
    uses: BTreeSet<(InodeId, Use)>,
    /// Some are missing: there were too many, or the previous worker made them.
    incomplete: bool,
    report: Report,
}

impl Uses {
    /// The previous worker may have made any, until the service confirms that the session lacks the volume lease.
    pub fn set_unknown(&mut self, is_unknown: bool) {
        self.incomplete = is_unknown;
    }

    pub fn add(&mut self, inode: InodeId, used: Use) {
        if !self.incomplete && self.uses.insert((inode, used)) && self.uses.len() > USES_MAX {
            self.uses = BTreeSet::new();
            self.incomplete = true;
        }
    }

    /// Whether the service has the report for an event.
    pub fn is_reported(&self, event: u64) -> bool {
        self.report == Report::Done(event)
    }

    /// The report to send, unless one is in flight.
    pub fn begin_report(&mut self, event: u64) -> Option<UseReport> {
        if matches!(self.report, Report::InFlight(_)) {
            return None;
        }
        let Self { uses, incomplete, .. } =
            std::mem::replace(self, Self { report: Report::InFlight(event), ..Self::default() });
        Some(UseReport { event, uses: (!incomplete).then(|| uses.into_iter().collect()) })
    }

    pub fn report_answered(&mut self) {
        if let Report::InFlight(event) = self.report {
            self.report = Report::Done(event);
        }
    }
}
