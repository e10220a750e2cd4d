//! The hand-over of the roster from the first host's file to the metadata service, as soon as that serves.

use crate::caller::{self, Caller};
use crate::local::host_dir::{HostDir, Record};
use crate::local::roster_file;
use crate::protocol::digest;
use crate::rules::{members, tokens};
use anyhow::{Context, Result};
use holdfast_client::ClusterFile;
use holdfast_wire::hosts::Roster;
use std::time::Duration;

/// The `replicated` roster with the content of this host's file. The caller holds [`HostDir::lock_own`].
pub fn merged(host_dir: &HostDir, record: &Record, replicated: &Roster) -> Result<Roster> {
    let mut file = roster_file::read(host_dir)?.context("roster.json has just been removed")?;
    for host in file.hosts.values_mut() {
        // A first host that has given up its servers enrols as one that mounts.
        let only_mounts = host.secret == record.secret && record.storage.is_none();
        host.secret = if only_mounts { String::new() } else { digest(&host.secret) };
    }
    let mut merged = replicated.clone();
    let made_here: Vec<u64> = file.tokens.keys().copied().collect();
    members::merge(&mut merged, file);
    if let Some(own) = record.storage {
        tokens::attribute(&mut merged, made_here, own);
    }
    Ok(merged)
}

/// Whether the first host still serves from its file. After a restore it may run, but have none.
pub async fn is_known_to_first(file: &ClusterFile, record: &Record, timeout: Duration) -> Result<bool> {
    let first = Caller::new(caller::identity(file)?, [record.registrar.clone()]);
    Ok(matches!(tokio::time::timeout(timeout, first.poll(record)).await, Ok(Ok(_))))
}
