//! An event before it has an id, and the names of actors.

use crate::api::Caller;
use holdfast_types::Timestamp;
use holdfast_wire::events::{Actor, Phase};
use holdfast_wire::health::Severity;

/// An event to be noted.
#[derive(Clone, Debug)]
pub(super) struct Draft {
    pub(super) code: String,
    pub(super) subject: String,
    pub(super) phase: Phase,
    pub(super) severity: Severity,
    pub(super) message: String,
    pub(super) cause: String,
    /// `None`: this server.
    pub(super) actor: Option<Actor>,
    /// `None`: now.
    pub(super) at: Option<Timestamp>,
}

impl Draft {
    /// A notice from this server about something that happens now.
    pub(super) fn new(code: &str, subject: impl Into<String>, message: impl Into<String>, cause: &str) -> Self {
        Self {
            code: code.into(),
            subject: subject.into(),
            phase: Phase::Once,
            severity: Severity::Notice,
            message: message.into(),
            cause: cause.into(),
            actor: None,
            at: None,
        }
    }

    /// The same event with another actor.
    pub(super) fn by(self, caller: Caller) -> Self {
        Self { actor: Some(actor(caller)), ..self }
    }
}

pub(super) fn actor(caller: Caller) -> Actor {
    let (role, id) = match caller {
        Caller::Admin => ("admin", None),
        Caller::Client => ("client", None),
        Caller::Server(id) => ("metadata", Some(id.0)),
        Caller::Storage(id) => ("storage", Some(id.0)),
    };
    Actor { role: role.into(), name: id.map(|id| id.to_string()) }
}
