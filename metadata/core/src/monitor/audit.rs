//! The events of refusals, and of the administrative requests that leave no trace in shard 0's state.

use super::draft::Draft;
use crate::api::Audit;
use crate::cluster::Cluster;
use crate::cluster::events::REFUSAL;
use crate::health::{node_subject, server_subject};
use holdfast_types::ServerId;
use holdfast_wire::admin::AdminRequest;
use holdfast_wire::authority::Holder;
use holdfast_wire::credential::{AuditReport, Caller, CredentialId, Scope};
use holdfast_wire::evidence::Risk;
use holdfast_wire::health::{CLUSTER, Severity, volume_subject};
use holdfast_wire::loss::LossRequest;
use holdfast_wire::metadata::Request;

/// The subject of an event about a credential.
pub(super) fn credential_subject(name: &str) -> String {
    format!("credential {name}")
}

/// Whether a caller is an administrator, whose changes are all recorded.
pub(super) fn is_administrator(caller: Caller, cluster: &Cluster) -> bool {
    caller.credential().and_then(|id| cluster.credentials.get(id)).is_some_and(|row| row.scope == Scope::Administrator)
}

/// The event of a refusal by the server `at`, or of `omitted` refusals if that is not 0.
pub(super) fn refusal(at: &str, caller: Caller, reason: &str, omitted: u64, cluster: &Cluster) -> Draft {
    let message = match omitted {
        0 => reason.to_owned(),
        _ => format!("{omitted} more requests were refused, the last with: {reason}"),
    };
    let draft = Draft::new(REFUSAL, "", message, &format!("refused by {at}")).by(caller, cluster);
    let name = draft.actor.as_ref().map(ToString::to_string).unwrap_or_default();
    Draft { subject: credential_subject(&name), severity: Severity::Warning, ..draft }
}

/// The event of a request that a leader has accepted, if no later state shows whether it was made.
pub(super) fn of_request(from: Caller, request: &Request, cluster: &Cluster) -> Option<Draft> {
    let (code, subject, message) = match request {
        Request::RecoverGroups { risk } => {
            let accepted = if *risk == Risk::DataLoss { ", accepting data loss" } else { "" };
            let message = format!("the restart of groups that wait for members was requested{accepted}");
            ("recovery_requested", CLUSTER.into(), message)
        }
        // The command begins with an empty request, so that it makes one event however many follow.
        Request::Loss(request) => match &**request {
            LossRequest::AcceptZeros { volume, cleared, forked } if cleared.is_empty() && forked.is_empty() => {
                let subject = volume_subject(&cluster.volumes.get(volume)?.record.name);
                let message = format!("the given-up data of {subject} is to read as zeros");
                ("zeros_accepted", subject, message)
            }
            LossRequest::AcceptZeros { .. } | LossRequest::Marked { .. } => return None,
        },
        Request::LeaveViews { node } if from.credential().is_some() => {
            ("node_leave_requested", node_subject(*node), format!("{} is to leave its views", node_subject(*node)))
        }
        Request::RaiseGeneration { volume, instance, generation } if is_administrator(from, cluster) => {
            let subject = volume_subject(&cluster.volumes.get(volume)?.record.name);
            let message = format!("instance {instance} of {subject} is to be fenced below generation {}", generation.0);
            ("generation_raised", subject, message)
        }
        _ => return None,
    };
    Some(Draft::new(code, subject, message, "requested").by(from, cluster))
}

/// The event of a change that the shell has made.
pub(super) fn of_shell(from: Caller, change: Audit, cluster: &Cluster) -> Draft {
    let draft = match change {
        Audit::CertificateIssued { holder } => {
            let subject = holder_subject(holder, cluster);
            Draft::new("certificate_issued", &subject, format!("a certificate was issued for {subject}"), "requested")
        }
        Audit::TokenCreated { holder, seconds } => {
            let subject = holder_subject(holder, cluster);
            let message = format!("a join token for {subject} was created, for {seconds} s");
            Draft::new("token_created", subject, message, "requested")
        }
        Audit::TokenUsed { holder, address } => {
            let subject = holder_subject(holder, cluster);
            let message = format!("the join token for {subject} was used from {address}");
            Draft::new("token_used", subject, message, "requested")
        }
        Audit::AuthorityChanged { message } => Draft::new("ca_changed", CLUSTER, message, "requested"),
    };
    draft.by(from, cluster)
}

/// A server, or an issued credential by the name that the administrator gave it. A built-in one has no other name.
fn holder_subject(holder: Holder, cluster: &Cluster) -> String {
    let (Holder::Client(id) | Holder::Admin(id)) = holder else { return holder.to_string() };
    match cluster.credentials.get(CredentialId(id)).filter(|_| CredentialId(id).is_issued()) {
        Some(row) => credential_subject(&row.name),
        None => holder.to_string(),
    }
}

/// The event of a request to the server `me`. Storage nodes report to every server, so only the leader listens.
pub(super) fn of_admin_request(
    me: ServerId,
    leads: bool,
    from: Caller,
    request: &AdminRequest,
    cluster: &Cluster,
) -> Option<Draft> {
    let requested = |code, subject: String, what: &str, by| {
        Draft::new(code, &subject, format!("{subject} {what}"), "requested").by(by, cluster)
    };
    Some(match (request, from) {
        (AdminRequest::Proceed { without }, _) => {
            let lost: Vec<String> = without.iter().map(|id| id.0.to_string()).collect();
            requested(
                "server_proceeded",
                server_subject(me),
                &format!("stops waiting for server {}", lost.join(", ")),
                from,
            )
        }
        (AdminRequest::BackupBegin { .. }, _) => {
            requested("backup_requested", server_subject(me), "was asked for a backup of the metadata", from)
        }
        (AdminRequest::ReportAudit(report), Caller::Storage(node)) if leads => match report {
            AuditReport::Refused { caller, reason, omitted } => {
                refusal(&node_subject(node), *caller, reason, *omitted, cluster)
            }
            AuditReport::ScrubStarted { caller } => {
                requested("scrub_requested", node_subject(node), "scrubs its groups", *caller)
            }
        },
        _ => return None,
    })
}
