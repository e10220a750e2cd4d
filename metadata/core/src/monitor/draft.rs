//! An event before it has an id, and the names of actors.

use crate::cluster::Cluster;
use holdfast_types::Timestamp;
use holdfast_wire::credential::{Caller, Role};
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
    pub(super) fn by(self, caller: Caller, cluster: &Cluster) -> Self {
        let actor = match (caller, caller.credential().and_then(|id| cluster.credentials.get(id))) {
            (Caller::Server(id), _) => server(Role::Metadata, id.0),
            (Caller::Storage(id), _) => server(Role::Storage, id.0),
            (_, Some(row)) => Actor { role: row.scope.role().name().into(), name: Some(row.name.clone()) },
            (_, None) => Actor { role: "unknown".into(), name: Some(caller.certificate_name()) },
        };
        Self { actor: Some(actor), ..self }
    }
}

pub(super) fn server(role: Role, id: u64) -> Actor {
    Actor { role: role.name().into(), name: Some(id.to_string()) }
}
