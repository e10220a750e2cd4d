//! What this host adds to the findings of `holdfast status`: what a cluster that `holdfast host` set up still lacks, which
//! the leader does not count, and how servers are run here.

use crate::local::host_dir::{HostDir, Record};
use crate::local::services::{Service, Services};
use crate::membership::contact;
use crate::membership::growth::{Growth, INVITE};
use holdfast_client::ClusterFile;
use holdfast_metadata_server::health::Code;
use holdfast_setup::layout;
use holdfast_wire::authority::Holder;
use holdfast_wire::health::{CLUSTER, Finding, Severity};
use holdfast_wire::hosts::Stage;
use holdfast_wire::launch::Launch;
use holdfast_wire::upgrade::ClusterStatusV2;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

fn record_in(directory: &Path) -> Option<Record> {
    HostDir::new(directory).ok()?.record().ok()?
}

/// A host that `holdfast host` has set up.
#[derive(Clone, Debug)]
pub struct Managed {
    /// Where the host keeps its configuration and keys.
    pub directory: PathBuf,
    /// The id of its storage node.
    pub own_node: Option<u64>,
    /// The ids of the servers that `holdfast admin` has added from here, which no host of the roster runs.
    pub added_by_hand: BTreeSet<u64>,
    /// Whether the machine has the address of its servers.
    pub has_address: bool,
}

impl Managed {
    /// `None` unless `holdfast host` has written this directory.
    pub fn at(directory: &Path) -> Option<Self> {
        let record = record_in(directory)?;
        let mut added_by_hand = layout::ids(directory).unwrap_or_default();
        added_by_hand.retain(|id| record.storage != Some(*id) && !record.metadata_ids.contains(id));
        let has_address = contact::has_address(&HostDir::new(directory).ok()?, &record);
        Some(Self { directory: directory.into(), own_node: record.storage, added_by_hand, has_address })
    }
}

/// How this host runs its servers. The other hosts of its cluster probably do the same.
pub struct Habit {
    directory: PathBuf,
    has_units: bool,
}

impl Habit {
    /// Looks at the host that has this directory.
    pub fn of(directory: &Path) -> Self {
        let has_units = HostDir::new(directory).is_ok_and(|host_dir| Services::of(&host_dir).has_systemd());
        Self { directory: directory.into(), has_units }
    }

    /// `None` if nothing here tells of that server, or if it runs inside `holdfast up`.
    pub fn launch(&self, server: Holder) -> Option<Launch> {
        let (_, id) = layout::kind_and_id(server);
        if self.has_units {
            let service = if let Holder::Metadata(_) = server { Service::Metadata(id) } else { Service::Storage(id) };
            return Some(Launch::Unit { name: service.unit(), is_users: false });
        }
        let config = layout::config_of(&self.directory, server);
        let is_own_process = config.exists() && !self.directory.join(layout::UP_COUNTER).exists();
        let options = vec!["--config".into(), config.to_str()?.into()];
        is_own_process.then_some(Launch::Command { options })
    }
}

/// Rewords the findings about a cluster that is still growing, if `holdfast host` wrote its cluster file.
pub fn explain(findings: &mut [Finding], file: &ClusterFile, status: &ClusterStatusV2) {
    let Some(record) = record_in(&layout::directory_around(file)) else { return };
    let hosts = status.hosts();
    let mut status = status.status.clone();
    status.storage.retain(|node| hosts.of_node(node.id).is_none_or(|one| one.host.stage == Stage::Member));
    let growth = Growth::of(&status, record.replicas);
    for finding in findings {
        let has_two_voters = Code::NoSpareMetadataServer.matches(finding) && finding.severity == Severity::Warning;
        if Code::PoolNotFormed.matches(finding) {
            finding.summary = growth.of_pool();
            finding.action = format!("Let more hosts join, or start those that are down. {INVITE}");
        } else if Code::SingleMetadataServer.matches(finding) || has_two_voters {
            finding.action = match finding.subject.as_str() {
                CLUSTER => growth.of_voters(),
                _ => format!("Each of the shards set by `holdfast host shards` needs three hosts of its own. {INVITE}"),
            };
        }
    }
}
