//! A host's request to join, which names the stores on its disks, and the storage node that follows from the answer.

use crate::caller::Caller;
use crate::local::host_dir::{HostDir, Record};
use crate::local::paths::{host_command, quote};
use crate::local::{disk_key, servers};
use crate::membership::contact;
use crate::membership::stores::{self, Store};
use crate::protocol::{Applying, JoinResponse, Joining, Request};
use anyhow::Result;
use holdfast_rpc::ca::{Applicant, Issued};
use holdfast_storage_server::config::Config;
use holdfast_types::DiskId;
use std::collections::BTreeSet;

/// What a host has got.
pub struct Admitted {
    pub cluster_file: String,
    pub replicas: u32,
    /// The certificate for its mounts.
    pub client: Issued,
    storage: Option<(Config, Issued)>,
    found: Vec<Store>,
    lacking: BTreeSet<DiskId>,
}

/// Asks to join with the record's secret and settings. `bearer` calls with the token.
pub async fn send(host_dir: &HostDir, record: &Record, bearer: &Caller) -> Result<Admitted> {
    let client = Applicant::new()?;
    let node = Applicant::new()?;
    let found = record
        .settings
        .as_ref()
        .map(|settings| stores::of_cluster(host_dir, &settings.disks, &record.cluster))
        .unwrap_or_default();
    let server = record.settings.as_ref().map(|settings| Applying {
        secret: record.secret.clone(),
        metadata_address: settings.metadata_address.clone(),
        storage_address: settings.storage_address.clone(),
        application: node.application(),
        found: found.iter().map(|(_, owner)| owner.node.0).collect(),
        found_disks: found.iter().map(|(_, owner)| (owner.node.0, owner.disk)).collect(),
        is_encrypted: disk_key::is_covered(host_dir, settings),
    });
    let profile = contact::profile(host_dir, record);
    let joining = Joining { client: client.application(), server, secret: record.secret.clone(), profile };
    let response: JoinResponse = bearer.ask(&Request::Join(joining)).await?;
    let storage = response
        .storage
        .map(|grant| toml::from_str(&grant.config).map(|config| (config, node.complete(grant.certified))));
    Ok(Admitted {
        cluster_file: response.cluster_file,
        replicas: response.replicas,
        client: client.complete(response.client),
        storage: storage.transpose()?,
        found,
        lacking: response.lacking_disks,
    })
}

impl Admitted {
    /// The id of the host's storage node.
    pub fn node(&self) -> Option<u64> {
        self.storage.as_ref().map(|(config, _)| config.id)
    }

    /// Whether that node must wait for a disk.
    pub fn lacks_disk(&self) -> bool {
        !self.lacking.is_empty()
    }

    pub fn node_certificate(&self) -> Option<&Issued> {
        self.storage.as_ref().map(|(_, issued)| issued)
    }

    /// Writes that node's directory, and says which data it has and lacks. The record names the node.
    pub fn write_storage(&self, host_dir: &HostDir, record: &Record) -> Result<()> {
        let Some((config, issued)) = &self.storage else { return Ok(()) };
        servers::write_storage(host_dir, record, config.clone(), issued, &self.found, &self.lacking)?;
        let used = servers::configured_disks(host_dir, record)?;
        self.found.iter().filter(|(path, _)| used.contains(path)).for_each(stores::announce_takeover);
        let disks = servers::read_storage(host_dir, record)?.disks;
        for id in &self.lacking {
            let empty =
                disks.iter().find(|disk| disk.disk_id() == *id).map(|disk| servers::as_given(record, &disk.path));
            let accept = empty.map(|at| host_command(host_dir.path(), &format!("update --disk {}", quote(at))));
            let or_else = accept.map(|command| format!(" If it is lost for good, accept the empty one: {command}"));
            eprintln!(
                "holdfast: warning: this host lacks disk {} of storage node {}, which has the only replica of some groups. \
                 Mount that disk, and repeat this command with it.{}",
                id.0,
                config.id,
                or_else.unwrap_or_default()
            );
        }
        Ok(())
    }
}
