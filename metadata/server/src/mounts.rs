//! Which build serves each session, for `holdfast admin upgrade status` and `holdfast sessions`.
//!
//! This is not replicated. Each server records it from the renewals it receives, and the admin command merges the
//! results.

use holdfast_types::SessionId;
use holdfast_wire::build::Build;
use holdfast_wire::extensions::Extensions;
use holdfast_wire::upgrade::MountBuild;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// A session that has not renewed here for this long may be forgotten. Many times the interval between renewals.
const KEPT: Duration = Duration::from_mins(2);

/// A longer report is ignored. A real one is a sentence.
const REPORT_BYTES_MAX: usize = 8 << 10;

/// Sessions that have recently renewed at this server.
#[derive(Default)]
pub struct Mounts(Mutex<BTreeMap<SessionId, Seen>>);

struct Seen {
    build: Build,
    /// The connection of the last renewal. A report is valid for as long as the mount uses that connection.
    link: u64,
    at: Instant,
    report: Extensions,
}

impl Mounts {
    /// A session has attached or renewed over a connection.
    pub fn renewed(&self, session: SessionId, link: u64, build: Build) {
        let mut sessions = self.0.lock();
        let at = Instant::now();
        match sessions.get_mut(&session).filter(|seen| seen.link == link) {
            Some(seen) => seen.at = at,
            None => {
                sessions.retain(|_, seen| at.saturating_duration_since(seen.at) < KEPT);
                sessions.insert(session, Seen { build, link, at, report: Extensions::default() });
            }
        }
    }

    /// Keeps a report for the sessions that renew over this connection.
    pub fn reported(&self, link: u64, report: &Extensions) {
        if holdfast_wire::codec::encode(report).len() > REPORT_BYTES_MAX {
            return;
        }
        for seen in self.0.lock().values_mut().filter(|seen| seen.link == link) {
            seen.report = report.clone();
        }
    }

    /// All recorded sessions.
    pub fn list(&self) -> BTreeMap<SessionId, MountBuild> {
        let entry = |(session, seen): (&SessionId, &Seen)| {
            let age_ms = seen.at.elapsed().as_millis() as u64;
            (*session, MountBuild { build: seen.build, age_ms, report: seen.report.clone() })
        };
        self.0.lock().iter().map(entry).collect()
    }
}
