//! The processes that are connected to this server, and what each has reported about its certificate.

use holdfast_rpc::Link;
use holdfast_wire::authority::{Holder, Report, Sighting};
use std::collections::BTreeMap;

/// One entry for each connection, and one for each server that has reported since this one started.
#[derive(Default)]
pub(super) struct Sightings {
    links: BTreeMap<u64, Sighting>,
    servers: BTreeMap<Holder, Report>,
}

impl Sightings {
    pub fn connected(&mut self, link: &Link) {
        self.links
            .insert(link.id(), Sighting { holder: link.peer().into(), remote: Some(link.remote()), report: None });
    }

    pub fn disconnected(&mut self, link: &Link) {
        self.links.remove(&link.id());
    }

    /// Records a report. Without a link it is this server's own.
    pub fn reported(&mut self, holder: Holder, link: Option<&Link>, report: Report) {
        if let Some(sighting) = link.and_then(|link| self.links.get_mut(&link.id())) {
            sighting.report = Some(report);
        }
        if holder.is_server() {
            self.servers.insert(holder, report);
        }
    }

    pub fn servers(&self) -> BTreeMap<Holder, Report> {
        self.servers.clone()
    }

    /// Whether every connected server has reported this generation of the authorities.
    pub fn have_followed(&self, generation: u64) -> bool {
        let mut connected = self.links.values().filter_map(|sighting| self.servers.get(&sighting.holder));
        connected.all(|report| report.generation >= generation)
    }

    /// Leaves out the connection that asks: that command has had no time to report.
    pub fn all(&self, me: Holder, asking: &Link) -> Vec<Sighting> {
        let servers = self.servers.iter().map(|(&holder, &report)| Sighting {
            holder,
            remote: (holder == me).then(|| "local".into()),
            report: Some(report),
        });
        self.links
            .iter()
            .filter(|(id, _)| **id != asking.id())
            .map(|(_, sighting)| sighting.clone())
            .chain(servers)
            .collect()
    }
}
