//! The snapshots of tables that metadata servers hold for a backup, and the copying of their rows.
//!
//! ```text
//! each shard of volumes:  get the index of its leader ──▶ a server that has applied it holds a snapshot of that table
//! then shard 0:           get the index of its leader ──▶ that server holds a snapshot of that table too
//! ```
//! The backup takes the newest snapshot of shard 0. So that has every session and volume that another shard refers to.

use crate::common::shard_of;
use crate::common::{LEADER_TIMEOUT, PROBE_TIMEOUT, SERVER_TIMEOUT, ask_status, volumes};
use crate::progress::Progress;
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use holdfast_args::terminal::error::format_chain;
use holdfast_client::{Cluster, RequestError};
use holdfast_metadata_server::backup::{Head, Row, Totals, Writer};
use holdfast_metadata_server::restore::Survey;
use holdfast_types::{LogIndex, ServerId, ShardId, Term, VolumeId};
use holdfast_wire::admin::{AdminAnswer, AdminRequest, HeldTable, ServerPlace, ServerStatus};
use holdfast_wire::metadata::{MetadataError, Request, Response};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io::Write;
use std::time::Duration;
use tokio::time::Instant;

/// How long a server may take to reach the leader's index. A slower one is still catching up, or is partitioned.
const BEHIND_MAX: Duration = Duration::from_secs(15);
/// Polling interval while a server is behind.
const BEHIND_PAUSE: Duration = Duration::from_millis(20);
/// Attempts to hold the snapshots, and to fetch one page of rows.
const ATTEMPTS: u32 = 5;
/// How often the servers hear from the backup while it reads another. They let go after 30 s.
const KEEP_INTERVAL: Duration = Duration::from_secs(5);

/// For each shard of volumes, the servers to try, in order.
type Sources = BTreeMap<ShardId, Vec<ServerId>>;

/// A snapshot of every shard's table.
pub(crate) struct HeldTables<'a> {
    cluster: &'a Cluster,
    is_confirmed: bool,
    /// The chosen server, if it has halted shard 0. It may hold the only copy of changes that the others have lost.
    diverged: Option<ServerId>,
    tables: BTreeMap<ShardId, (ServerId, HeldTable)>,
}

impl<'a> HeldTables<'a> {
    /// Has servers hold the snapshots. With `unconfirmed`, no leader is asked, and that server provides its shard.
    pub(crate) async fn hold(cluster: &'a Cluster, unconfirmed: Option<ServerId>) -> Result<Self> {
        if let Some(server) = unconfirmed {
            return Self::hold_once(cluster, furthest_servers(cluster, server).await?, unconfirmed).await;
        }
        let sources = voters(cluster).await?;
        // If a move ends between two snapshots, shard 0 gives a volume's name to a copy whose rows are unfinished.
        for _ in 0..ATTEMPTS {
            let before = volume_ids(cluster).await?;
            let held = Self::hold_once(cluster, sources.clone(), None).await?;
            let has_moved = has_any_moved(cluster, &before).await;
            if matches!(has_moved, Ok(false)) {
                return Ok(held);
            }
            held.release().await;
            has_moved?;
        }
        bail!("no backup was taken: the move of a volume ended during each of {ATTEMPTS} attempts; try again")
    }

    async fn hold_once(cluster: &'a Cluster, sources: Sources, unconfirmed: Option<ServerId>) -> Result<Self> {
        let chosen = probe(cluster, unconfirmed).await.pop();
        let diverged = chosen.filter(|server| server.halted_shard() == Some(ShardId::CLUSTER)).map(|server| server.id);
        let mut held = Self { cluster, diverged, is_confirmed: unconfirmed.is_none(), tables: BTreeMap::new() };
        for (shard, servers) in sources {
            if let Err(error) = held.hold_any(shard, servers).await {
                held.release().await;
                return Err(error);
            }
        }
        Ok(held)
    }

    async fn hold_any(&mut self, shard: ShardId, servers: Vec<ServerId>) -> Result<()> {
        let mut refusals = Vec::new();
        for server in servers {
            match self.hold_on(shard, server).await {
                Ok([cluster, volumes]) => {
                    self.tables.insert(shard, (server, volumes));
                    // The last server of a lost shard may be cut off, and far behind in shard 0.
                    let rank =
                        |(id, table): (ServerId, HeldTable)| (self.diverged == Some(id), table.term, table.index);
                    if self.tables.get(&ShardId::CLUSTER).is_none_or(|other| rank(*other) < rank((server, cluster))) {
                        self.tables.insert(ShardId::CLUSTER, (server, cluster));
                    }
                    self.keep().await;
                    return Ok(());
                }
                Err(error) => refusals.push(format!("metadata server {}: {}", server.0, format_chain(&error))),
            }
            self.keep().await;
        }
        ensure!(!refusals.is_empty(), "no backup was taken: no server of metadata shard {} answers", shard.0);
        bail!("no backup was taken: {}", refusals.join("; "))
    }

    /// Makes a server hold snapshots of both its tables, each at least as new as its leader's state when queried.
    async fn hold_on(&self, shard: ShardId, server: ServerId) -> Result<[HeldTable; 2]> {
        let at_least = self.confirm(shard, Request::InspectInodes { inodes: Vec::new() }).await?;
        let volumes = self.until_held(server, AdminRequest::BackupBegin { at_least }).await?;
        let backup = volumes.backup;
        // The shard 0 state that the volumes depend on was committed before them, so a leader confirmed now has it.
        let joined = async {
            ensure!(
                volumes.index > LogIndex(0),
                "it has no copy of metadata shard {} yet; name another server",
                shard.0
            );
            let at_least = self.confirm(ShardId::CLUSTER, Request::ListVolumes).await?;
            self.until_held(server, AdminRequest::BackupJoin { backup, at_least }).await
        };
        let joined = joined.await;
        if joined.is_err() {
            self.ask(server, AdminRequest::BackupEnd { backup }).await;
        }
        Ok([joined?, volumes])
    }

    /// The log index of a shard's confirmed leader, or 0 for an unconfirmed backup.
    async fn confirm(&self, shard: ShardId, read: Request) -> Result<LogIndex> {
        if !self.is_confirmed {
            return Ok(LogIndex(0));
        }
        Ok(self.cluster.request_at(shard, read, LEADER_TIMEOUT).await?.1)
    }

    async fn until_held(&self, server: ServerId, request: AdminRequest) -> Result<HeldTable> {
        let begun = Instant::now();
        loop {
            match self.ask(server, request.clone()).await {
                Some(AdminAnswer::Held(held)) => return Ok(held),
                Some(AdminAnswer::Behind { .. }) if begun.elapsed() < BEHIND_MAX => {
                    tokio::time::sleep(BEHIND_PAUSE).await;
                }
                Some(AdminAnswer::Behind { applied }) => {
                    bail!("it has applied the log only up to {applied} and did not catch up in time")
                }
                Some(AdminAnswer::Refused(reason)) => bail!("{reason}"),
                Some(other) => bail!("it sent an unexpected response: {other:?}"),
                None => bail!("it does not answer"),
            }
        }
    }

    /// Keeps the servers from releasing their snapshots, by asking each for the rows after the last.
    async fn keep(&self) {
        for (&shard, (server, table)) in self.tables.range(ShardId::VOLUMES..) {
            let after = Bytes::from_static(&[u8::MAX]);
            self.ask(*server, AdminRequest::BackupRows { backup: table.backup, shard, after }).await;
        }
    }

    /// The server that provides shard 0, and the last applied entries of shards 0 and 1.
    pub(crate) fn first(&self) -> (ServerId, [(LogIndex, Term); 2]) {
        let [cluster, volumes] = [ShardId::CLUSTER, ShardId::VOLUMES].map(|shard| self.tables[&shard]);
        (cluster.0, [cluster.1, volumes.1].map(|table| (table.index, table.term)))
    }

    /// Writes a whole backup.
    pub(crate) async fn write<W: Write>(&self, head: &Head, out: W) -> Result<(W, Totals)> {
        let progress = Progress::new("copying tables, in KiB");
        let mut writer = Writer::begin(out, head)?;
        let mut survey = Survey::default();
        let mut kept = Instant::now();
        for (&shard, (server, table)) in &self.tables {
            let mut after = Some(Bytes::new());
            let mut bytes = 0;
            while let Some(key) = after {
                let request = AdminRequest::BackupRows { backup: table.backup, shard, after: key };
                let (rows, is_last) = self.page(*server, request).await?;
                writer.rows(shard, &rows)?;
                if shard == ShardId::CLUSTER {
                    rows.iter().try_for_each(|(key, value)| survey.row(shard, key, value))?;
                }
                bytes += rows.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum::<u64>();
                progress.at(shard.0.into(), bytes >> 10, (table.bytes >> 10).max(bytes >> 10));
                after = rows.last().filter(|_| !is_last).map(|(key, _)| key.clone());
                if kept.elapsed() >= KEEP_INTERVAL {
                    self.keep().await;
                    kept = Instant::now();
                }
            }
            if shard == ShardId::CLUSTER {
                ensure!(
                    table.index > LogIndex(0),
                    "no server that answers has a copy of metadata shard 0; start another"
                );
                self.require_all(&survey)?;
            }
        }
        progress.end();
        Ok(writer.finish()?)
    }

    /// Fails unless every shard that a restore would need is held.
    fn require_all(&self, survey: &Survey) -> Result<()> {
        match survey.needed_shards()?.into_iter().find(|shard| !self.tables.contains_key(shard)) {
            Some(shard) => {
                bail!("metadata shard {} would be missing; start one of its servers, and try again", shard.0)
            }
            None => Ok(()),
        }
    }

    /// Fetches a page of rows, and whether it is the last. The request is idempotent.
    async fn page(&self, server: ServerId, request: AdminRequest) -> Result<(Vec<Row>, bool)> {
        for _ in 0..ATTEMPTS {
            match self.ask(server, request.clone()).await {
                Some(AdminAnswer::Rows { rows, last }) => return Ok((rows, last)),
                Some(AdminAnswer::Refused(reason)) => bail!("metadata server {}: {reason}", server.0),
                Some(other) => bail!("metadata server {} sent an unexpected response: {other:?}", server.0),
                None => {}
            }
        }
        bail!("metadata server {} stopped responding; take the backup again", server.0)
    }

    /// Releases the snapshots. If a request is lost, the server releases them after a timeout.
    pub(crate) async fn release(self) {
        for (server, table) in self.tables.range(ShardId::VOLUMES..).map(|(_, held)| held) {
            self.ask(*server, AdminRequest::BackupEnd { backup: table.backup }).await;
        }
    }

    async fn ask(&self, server: ServerId, request: AdminRequest) -> Option<AdminAnswer> {
        self.cluster.ask_server(server, request, SERVER_TIMEOUT).await
    }
}

/// The reachable voters. Followers come first, as they have less load.
async fn voters(cluster: &Cluster) -> Result<Sources> {
    // Use the leader's list: the cluster file may be outdated.
    let status = ask_status(cluster)
        .await
        .context("cannot take a backup without a leader; if the quorum is lost, use --unconfirmed ID")?;
    let shards = cluster.shards(LEADER_TIMEOUT).await?;
    let known = status.metadata.iter().filter(|server| server.place == ServerPlace::Voter);
    let known: BTreeMap<ServerId, String> = known.map(|server| (server.id, server.address.clone())).collect();
    cluster.learn(&known);
    let mut working = probe(cluster, known.into_keys()).await;
    working.retain(|server| server.halted.is_none());
    working.sort_by_key(|server| server.shards.iter().filter(|shard| shard.leader == Some(server.id)).count());
    let of = |shard| working.iter().map(|server| server.id).filter(|id| shards.shard_of(*id) == shard).collect();
    Ok(shards.ids().into_iter().map(|shard| (shard, of(shard))).collect())
}

/// `chosen` for its own shard, and for each other shard the servers that answer, those that have applied most first.
async fn furthest_servers(cluster: &Cluster, chosen: ServerId) -> Result<Sources> {
    let own = shard_of(cluster, chosen, SERVER_TIMEOUT).await;
    let own = own.with_context(|| format!("no backup was taken: metadata server {}: it does not answer", chosen.0))?;
    let mut sources: Sources = [(ShardId::VOLUMES, Vec::new()), (own, vec![chosen])].into();
    let mut running = probe(cluster, cluster.servers()).await;
    // A server that is still joining has an empty table.
    running.retain(|server| server.shards.get(1).is_some_and(|shard| shard.applied > LogIndex(0)));
    running.sort_by_key(|server| Reverse(server.shards.get(1).map(|shard| shard.applied)));
    for server in running {
        if let Some(shard) = shard_of(cluster, server.id, PROBE_TIMEOUT).await.filter(|shard| *shard != own) {
            sources.entry(shard).or_default().push(server.id);
        }
    }
    Ok(sources)
}

/// The status of those servers that answer, by id.
async fn probe(cluster: &Cluster, servers: impl IntoIterator<Item = ServerId>) -> Vec<ServerStatus> {
    let ask = |id| {
        let cluster = cluster.clone();
        async move { cluster.ask_server(id, AdminRequest::ServerStatus, PROBE_TIMEOUT).await }
    };
    let answers = servers.into_iter().map(ask).collect::<tokio::task::JoinSet<_>>().join_all().await;
    let status = |answer| if let Some(AdminAnswer::Server(status)) = answer { Some(status) } else { None };
    let mut found: Vec<ServerStatus> = answers.into_iter().filter_map(status).collect();
    found.sort_by_key(|server| server.id);
    found
}

/// The id of each volume, by name.
async fn volume_ids(cluster: &Cluster) -> Result<BTreeMap<String, VolumeId>> {
    Ok(volumes(cluster).await?.into_iter().map(|record| (record.name, record.id)).collect())
}

/// Whether a move has given one of these volumes another id.
async fn has_any_moved(cluster: &Cluster, before: &BTreeMap<String, VolumeId>) -> Result<bool> {
    for (name, id) in volume_ids(cluster).await? {
        if before.get(&name).is_none_or(|old| *old == id) {
            continue;
        }
        match cluster.request(Request::DescribeVolume { name }, LEADER_TIMEOUT).await {
            Ok(Response::VolumeFacts(now)) if now.iter().any(|facts| facts.first_id() != facts.record.id) => {
                return Ok(true);
            }
            // It was deleted, and perhaps created again.
            Ok(_) | Err(RequestError::Refused(MetadataError::NoVolume { .. })) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(false)
}
