//! What a replica reports to its leader.

use crate::machine::Output;

/// Identifies a proposal or read in the event that completes it.
pub(crate) type Token = u64;

/// What became of a command.
#[derive(Clone, Debug)]
pub(crate) enum Outcome {
    Applied(Box<Output>),
    /// A temporary conflict blocked the command when it was applied, so nothing changed.
    Wait,
    /// This server lost its leadership, or Raft refused the proposal. The command may or may not be applied later.
    Lost,
}

/// An event that a replica reports to the core.
#[derive(Debug)]
pub(crate) enum Event {
    /// The outcome of a command that was proposed here.
    Proposed(Token, Outcome),
    /// If true, the read may now be served from the table. False means that this server does not lead.
    Read(Token, bool),
    /// This server leads, and has applied all entries of earlier terms.
    Leading,
    /// This server no longer leads.
    Deposed,
    /// Rows have changed.
    Changed,
}
