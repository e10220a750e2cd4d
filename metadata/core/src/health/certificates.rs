//! Findings about the servers' certificates and their authority.

use super::code::Code;
use super::observation::Observation;
use holdfast_wire::admin::ServerPlace;
use holdfast_wire::authority::{Holder, Phase};
use holdfast_wire::health::{CLUSTER, Finding};

/// The seconds that a member's certificate has left, by its last report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Expiry {
    /// The server.
    pub holder: Holder,
    /// The seconds left.
    pub left: u64,
    /// The seconds that it had at first.
    pub lifetime: u64,
    /// Whether the server has saved it.
    pub saved: bool,
}

/// The certificates that expire, of the servers that the cluster has now.
pub fn expiries(seen: &Observation) -> Vec<Expiry> {
    let Some((bulletin, reports)) = &seen.certificates else { return Vec::new() };
    let metadata = seen.status.metadata.iter().filter(|server| server.place != ServerPlace::Gone);
    let storage = seen.status.storage.iter().map(|node| Holder::Storage(node.id));
    let expiry = |holder| {
        let report = reports.get(&holder)?;
        let validity = report.validity?;
        Some(Expiry { holder, left: validity.left(bulletin.age), lifetime: validity.lifetime, saved: report.saved })
    };
    metadata.map(|server| Holder::Metadata(server.id)).chain(storage).filter_map(expiry).collect()
}

pub(super) fn findings(seen: &Observation) -> Vec<Finding> {
    let mut findings: Vec<Finding> = expiries(seen).into_iter().filter_map(of_expiry).collect();
    if seen.certificates.as_ref().is_some_and(|(bulletin, _)| bulletin.trust.phase != Phase::Settled) {
        let action = "Renew the credential directories that are not in use, then run: holdfast admin ca finish";
        findings.push(Code::CaRotationUnfinished.finding(
            CLUSTER,
            "the certificate authority is being rotated",
            action,
        ));
    }
    findings
}

/// A server renews after a third of the lifetime, so it has failed for as long again when the last third begins.
fn of_expiry(Expiry { holder, left, lifetime, saved }: Expiry) -> Option<Finding> {
    let (summary, action) = match holder {
        Holder::Storage(id) if left == 0 => (
            "has expired".to_owned(),
            format!("Give it new files and restart it: holdfast admin ca issue storage {} --out new-certificate", id.0),
        ),
        _ if left < lifetime / 3 => (
            if left == 0 { "has expired".to_owned() } else { format!("expires within {} h", left.div_ceil(3600)) },
            "Start it if it is down: it then renews the certificate. If it runs, its log says why it cannot.".into(),
        ),
        _ if !saved => (
            "is not saved, so a restart would bring an older one back".into(),
            "Make its data directory writable, or free space there.".into(),
        ),
        _ => return None,
    };
    Some(Code::CertificateExpiring.finding(
        holder.to_string(),
        format!("the certificate of {holder} {summary}"),
        action,
    ))
}
