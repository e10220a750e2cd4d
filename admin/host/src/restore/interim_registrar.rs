//! Stands in for the registrar while a restore waits: admits the hosts that have a storage node's data, and tries to finish.
//!
//! Invariant: only the bearer of a token gets an answer. An agent would take its metadata server for removed.

use super::finish::{self, Facts};
use super::pending::{self, Pending};
use crate::local::host_dir::HostDir;
use crate::local::roster_file;
use crate::local::{admin_keys, disk_key};
use crate::protocol::{Failure, Grant, JoinResponse, Joining, PollResponse, Request, check_addresses};
use crate::rules::tokens;
use anyhow::{Context, Error, Result, bail, ensure};
use bytes::Bytes;
use holdfast_args::terminal::error::format_chain;
use holdfast_client::ClusterFile;
use holdfast_rpc::{PeerIdentity, Responder, Role, ca};
use holdfast_setup::layout;
use holdfast_wire::hosts::Host;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::sync::mpsc;

/// The pause between two attempts, and after one that has failed, which may have read the whole backup.
const PAUSE: Duration = Duration::from_millis(500);
const PAUSE_FAILED: Duration = Duration::from_secs(3);
const WAITING: &str = "the metadata is being restored, and the cluster does not run yet";

/// Returns when the restore has ended, or the command was repeated.
pub async fn serve(host_dir: &HostDir, calls: &mut mpsc::Receiver<(PeerIdentity, Request, Responder)>) -> Result<()> {
    let stamp = pending::stamp(host_dir);
    // The host may have been restarted since the command.
    holdfast_datadir::unlock(&pending::folder(host_dir), disk_key::of_host(host_dir.path()).as_ref())?;
    let facts = Facts::read(&pending::backup(host_dir))?;
    let answer_calls = async {
        while let Some((from, request, respond)) = calls.recv().await {
            let failure =
                |error: Error| error.downcast().unwrap_or_else(|error| Failure::Refused(format_chain(&error)));
            respond.send(json!(answer(host_dir, &facts, from, request).map_err(failure)).to_string(), Bytes::new());
        }
    };
    let try_to_finish = async {
        let mut problem = None;
        while pending::stamp(host_dir) == stamp {
            let outcome = finish::attempt(host_dir, &facts, None).await;
            let before = std::mem::replace(&mut problem, outcome.as_ref().err().map(format_chain));
            if let Some(error) = problem.as_ref().filter(|_| problem != before) {
                tracing::warn!(error, "the restore cannot go on; retrying");
            }
            match outcome {
                Ok(Some(report)) => return report.iter().for_each(|line| tracing::info!("{line}")),
                Ok(None) => tokio::time::sleep(PAUSE).await,
                Err(_) => tokio::time::sleep(PAUSE_FAILED).await,
            }
        }
    };
    tokio::select! {
        () = answer_calls => {}
        () = try_to_finish => {}
    }
    Ok(())
}

fn answer(host_dir: &HostDir, facts: &Facts, from: PeerIdentity, request: Request) -> Result<Value> {
    let busy = || Failure::Busy(WAITING.into());
    let permit = roster_file::read(host_dir)?.and_then(|roster| roster.tokens.get(&from.id).copied());
    ensure!(from.role == Role::Client && from.caller().credential().is_some_and(|id| id.is_bearer()), busy());
    tokens::check(permit, true, ca::wall_clock()).map_err(Error::msg)?;
    let _lock = host_dir.try_lock()?.ok_or_else(busy)?;
    let pending = Pending::load(host_dir)?.filter(|pending| !pending.is_written).ok_or_else(busy)?;
    match request {
        Request::Join(joining) => Ok(json!(admit(host_dir, facts, pending, joining)?)),
        Request::Poll { .. } => Ok(json!(PollResponse { restore: Some(pending.nonce), ..PollResponse::default() })),
        _ => bail!(WAITING),
    }
}

fn admit(host_dir: &HostDir, facts: &Facts, mut pending: Pending, joining: Joining) -> Result<JoinResponse> {
    let Joining { client, server, profile, .. } = joining;
    let server =
        server.with_context(|| format!("{WAITING}; repeat this command once the hosts with disks have joined"))?;
    check_addresses(&server.metadata_address, &server.storage_address)?;
    let id = facts.node_among(server.found.iter().copied()).with_context(|| {
        format!("{WAITING}. This host has none of its data: mount its disks and give each with --disk DIR, or join once the cluster runs")
    })?;
    let record = host_dir.member()?;
    ensure!(record.storage != Some(id), "this host has a copy of the disk of storage node {id}, whose host restores");
    let (secret, metadata_address, storage_address) = (server.secret, server.metadata_address, server.storage_address);
    let metadata = pending.servers.values().cloned().collect();
    let file = ClusterFile { cluster: facts.head.cluster, tls: layout::client_files(), metadata };
    let config = layout::joining_storage(host_dir.path(), &file, id, &storage_address)?;
    let certified = admin_keys::certify(host_dir, PeerIdentity { role: Role::Storage, id }, &server.application, None)?;
    let client = admin_keys::certify(host_dir, PeerIdentity::of_credential(facts.credential_of(id)), &client, None)?;
    pending.joined.insert(id, Host { secret, metadata_address, storage_address, profile, ..Host::default() });
    pending.without.remove(&id);
    pending.save(host_dir)?;
    tracing::info!(id, "a host has joined the restore");
    let storage = Some(Grant { id, config, certified });
    Ok(JoinResponse {
        cluster_file: file.to_toml(),
        replicas: record.replicas,
        client,
        storage,
        lacking_disks: Default::default(),
    })
}
