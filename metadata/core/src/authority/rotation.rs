//! Who would be cut off if a rotation entered its next phase now.

use holdfast_wire::authority::{Holder, Phase, Report, Sighting, Trust};
use std::collections::BTreeSet;

/// A process that is not ready for the next phase.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Obstacle {
    /// Whom its certificate names.
    pub holder: Holder,
    /// The host that a client is connected from.
    pub host: Option<String>,
    /// What it lacks.
    pub reason: &'static str,
}

/// The obstacles, given the cluster's servers and what all metadata servers have seen.
///
/// | leaving | needs |
/// | --- | --- |
/// | `Announced` | every running server trusts both authorities |
/// | `Issuing` | every server runs, and every connected client has saved a certificate of the next authority |
/// | `Switching` | every server has saved such a certificate too |
pub fn obstacles(trust: &Trust, servers: &[Holder], sightings: &[Sighting]) -> BTreeSet<Obstacle> {
    let mut found = BTreeSet::new();
    for &holder in servers.iter().filter(|_| trust.phase != Phase::Settled) {
        let own = || sightings.iter().filter(move |sighting| sighting.holder == holder);
        let newest = own().filter_map(|sighting| sighting.report).max_by_key(|r| (r.generation, r.by_next, r.saved));
        let reason = match own().any(|sighting| sighting.remote.is_some()) {
            true => lack(trust, holder, newest),
            false => (trust.phase != Phase::Announced).then_some("is not running"),
        };
        found.extend(reason.map(|reason| Obstacle { holder, host: None, reason }));
    }
    for Sighting { holder, remote, report } in sightings.iter().filter(|_| trust.phase == Phase::Issuing) {
        let Some(remote) = remote.as_deref().filter(|_| !holder.is_server()) else { continue };
        let host = Some(remote.rsplit_once(':').map_or(remote, |(host, _)| host).to_owned());
        found.extend(lack(trust, *holder, *report).map(|reason| Obstacle { holder: *holder, host, reason }));
    }
    found
}

fn lack(trust: &Trust, holder: Holder, report: Option<Report>) -> Option<&'static str> {
    match report {
        None => Some("has not reported on its certificate; a process of release 0.1.0 never does"),
        Some(report) if report.generation != trust.generation => Some("does not trust the new authority yet"),
        Some(_) if trust.phase == Phase::Announced => None,
        Some(report) if trust.next_signs_for(holder) && !report.by_next => Some("has no new certificate yet"),
        Some(report) if !report.saved => {
            Some("cannot save its new certificates, and could not restart; replace its files")
        }
        Some(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::NodeId;

    #[test]
    fn each_phase_waits_for_those_that_the_next_would_cut_off() {
        let (node, client) = (Holder::Storage(NodeId(1)), Holder::Client(1));
        let report = |generation, by_next, saved| Some(Report { generation, by_next, saved, validity: None });
        let (old, trusting, unsaved, ready) =
            (report(0, false, true), report(1, false, true), report(1, true, false), report(1, true, true));
        for (phase, is_up, of_node, of_client, blocking) in [
            (Phase::Announced, true, old, None, vec![node]),
            (Phase::Announced, false, old, None, vec![]),
            (Phase::Issuing, false, trusting, ready, vec![node]),
            (Phase::Issuing, true, trusting, ready, vec![]),
            (Phase::Issuing, true, trusting, None, vec![client]),
            (Phase::Issuing, true, trusting, trusting, vec![client]),
            (Phase::Issuing, true, trusting, unsaved, vec![client]),
            (Phase::Switching, true, trusting, ready, vec![node]),
            (Phase::Switching, true, unsaved, ready, vec![node]),
            (Phase::Switching, true, ready, ready, vec![]),
        ] {
            let trust = Trust { generation: 1, phase, version: 1, lifetime: 90, current: String::new(), next: None };
            let sightings = [
                Sighting { holder: node, remote: is_up.then(|| "a:1".into()), report: of_node },
                Sighting { holder: client, remote: Some("b:1".into()), report: of_client },
            ];
            let found: Vec<Holder> = obstacles(&trust, &[node], &sightings).iter().map(|found| found.holder).collect();
            assert_eq!(found, blocking, "{phase:?} {sightings:?}");
        }
    }
}
