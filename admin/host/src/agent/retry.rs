//! What the agent's loops share: their pauses, and how they log a problem that lasts.

use anyhow::Result;
use holdfast_args::terminal::error::format_chain;
use std::time::Duration;

/// The pause between two calls to the registrar, or to the leader.
pub const PAUSE: Duration = Duration::from_secs(2);
/// The same while this host waits for a credential, and for a host that only mounts, of which there may be many.
pub const PAUSE_SHORT: Duration = Duration::from_millis(500);
pub const PAUSE_LONG: Duration = Duration::from_secs(10);

/// Logs a problem, unless it has lasted since the last round.
pub fn note<T>(is_failing: &mut bool, outcome: &Result<T>, what: &str) {
    if let Some(error) = outcome.as_ref().err().filter(|_| !*is_failing) {
        tracing::warn!(error = format_chain(error), "{what}; retrying");
    }
    *is_failing = outcome.is_err();
}
