//! The capacity of one metadata shard: its CPU time for each operation, and its memory, disk and failover time with many
//! files. The files are generated: one volume is filled by requests, and its rows are then copied into the others.

use crate::memory::{MIB, status};
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use holdfast_client::ClusterFile;
use holdfast_rpc::{Expect, Identity, Peer, PeerOptions, Transport};
use holdfast_store::{Batch, FjallConfig, FjallTable, KeyRange, Table, View};
use holdfast_tests::command::shell;
use holdfast_tests::{Cluster, Options, note, report};
use holdfast_types::prng::mix;
use holdfast_types::{FileName, Generation, InodeId, Sequence, SessionId, ShardId};
use holdfast_wire::codec;
use holdfast_wire::kind::Kind;
use holdfast_wire::metadata::{Answer, ClientRecord, Envelope, MetadataError, Request, Response};
use holdfast_wire::namespace::{Mutation, NewNode, Outcome, Query, RenameMode, SetAttributes};
use holdfast_wire::volume::VolumeRecord;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

const LIMIT: Duration = Duration::from_secs(600);
const SERVERS: [&str; 3] = ["metadata-1", "metadata-2", "metadata-3"];
const PER_DIRECTORY: u64 = 100;
/// The tables of inodes, names, cookies and volumes. Their keys begin with the volume's id.
const TABLES: [u8; 4] = [0x01, 0x02, 0x03, VOLUMES];
const VOLUMES: u8 = 0x0c;

/// The size of a run.
#[derive(Clone, Copy)]
struct Size {
    volumes: u64,
    /// In each volume.
    directories: u64,
    /// Each sends one request at a time.
    sessions: u64,
    /// Of each kind, by each session.
    operations: u64,
}

/// Connections to the metadata servers.
struct Service {
    servers: Vec<Peer>,
    last: AtomicUsize,
}

impl Service {
    fn connect(cluster: &Cluster) -> Result<Arc<Self>> {
        let files = cluster.folder().join("cluster/admin");
        let identity = Identity::load(&files.join("cert.pem"), &files.join("key.pem"), &files.join("ca.pem"))?;
        let mut servers = Vec::new();
        for server in ClusterFile::load(&cluster.file())?.metadata {
            let address = vec![server.address.parse()?];
            servers.push(Peer::new(identity.clone(), Transport::Quic, address, Expect::Anyone, PeerOptions::default()));
        }
        Ok(Arc::new(Self { servers, last: AtomicUsize::new(0) }))
    }

    /// Tries one server after another until the leader answers.
    async fn send(&self, envelope: Envelope) -> Result<Response> {
        let (message, begun) = (codec::encode(&envelope), Instant::now());
        for at in (0..self.servers.len()).cycle().skip(self.last.load(Ordering::Relaxed)) {
            ensure!(begun.elapsed() < LIMIT, "no leader answers {envelope:?}");
            let call =
                self.servers[at].call(Kind::Metadata as u16, message.clone(), Bytes::new(), Duration::from_secs(2));
            match call.await.ok().map(|reply| codec::decode::<Answer>(&reply.message)).transpose()?.map(|it| it.result)
            {
                None | Some(Err(MetadataError::NotLeader { .. } | MetadataError::Unavailable { .. })) => {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
                Some(result) => {
                    self.last.store(at, Ordering::Relaxed);
                    return Ok(result?);
                }
            }
        }
        bail!("the cluster file lists no server")
    }
}

/// A session without leases on files, so that every operation is a request.
struct Session {
    service: Arc<Service>,
    id: SessionId,
    sequence: Sequence,
}

impl Session {
    async fn attach(service: &Arc<Service>, volume: u64) -> Result<Self> {
        let (client, read_only, nonce) = (ClientRecord::default, false, u128::from(volume) + 1);
        let open = Request::OpenSession { volume: format!("v{volume}"), client: client(), read_only, nonce };
        let Response::SessionOpened { session: id, volume, .. } =
            service.send(Envelope::outside(ShardId::CLUSTER, open)).await?
        else {
            bail!("no session");
        };
        let session = Self { service: Arc::clone(service), id, sequence: Sequence(0) };
        session.send(Request::Attach { volume, client: client(), read_only }).await?;
        Ok(session)
    }

    async fn send(&self, request: Request) -> Result<Response> {
        let (session, sequence) = (self.id, self.sequence);
        let envelope = Envelope::outside(ShardId::VOLUMES, request);
        self.service.send(Envelope { session, sequence, answered_below: sequence, ..envelope }).await
    }

    async fn mutate(&mut self, mutation: Mutation) -> Result<Response> {
        self.sequence = self.sequence.next();
        self.send(Request::Mutate(mutation)).await
    }

    async fn create(&mut self, parent: InodeId, text: String, node: NewNode) -> Result<InodeId> {
        let (name, exclusive) = (name(text), true);
        let create =
            Mutation::Create { parent, name, node, mode: 0o755, umask: 0, uid: 0, gid: 0, exclusive, open: None };
        match self.mutate(create).await? {
            Response::Outcome(Outcome::Created { attributes, .. }) => Ok(attributes.inode),
            other => bail!("not created: {other:?}"),
        }
    }

    /// Performs operation `number` of a kind, in a directory that the number picks at random.
    async fn perform(&mut self, kind: &str, number: u64, directories: u64) -> Result<()> {
        // A rename and an unlink find the file that the create has made. The other kinds find nothing in the cache.
        let salt = ["lookup", "list", "chmod"].iter().position(|own| *own == kind).map_or(0, |at| at as u64 + 1);
        let drawn = mix(number ^ mix(salt));
        // The files of a directory have the numbers that follow its own.
        let parent = InodeId(2 + drawn % directories * (PER_DIRECTORY + 1));
        let file = (drawn >> 32) % PER_DIRECTORY;
        let [old, new, renamed] = [format!("file-{file}"), format!("new-{number}"), format!("renamed-{number}")];
        let answer = match kind {
            "lookup" => self.send(Request::Query(Query::Lookup { parent, name: name(old) })).await?,
            "list" => {
                let list = Query::ReadDirectory { inode: parent, after: 0, limit: PER_DIRECTORY as u32, plus: true };
                self.send(Request::Query(list)).await?
            }
            "create" => return self.create(parent, new, NewNode::File).await.map(drop),
            "chmod" => {
                let set = SetAttributes { mode: Some(0o600), ..SetAttributes::default() };
                self.mutate(Mutation::SetAttributes { inode: InodeId(parent.0 + 1 + file), set }).await?
            }
            "rename" => {
                let (from_name, to_name, mode) = (name(new), name(renamed), RenameMode::Replace);
                let rename =
                    Mutation::Rename { from_parent: parent, from_name, to_parent: parent, to_name, mode, open: None };
                self.mutate(rename).await?
            }
            _ => self.mutate(Mutation::Unlink { parent, name: name(renamed), open: None }).await?,
        };
        ensure!(kind != "lookup" || matches!(answer, Response::Outcome(Outcome::Entry { .. })), "{answer:?}");
        Ok(())
    }
}

fn name(text: String) -> FileName {
    FileName::new(text.as_bytes()).expect("a name")
}

/// Creates the volumes, and fills the first. Returns their records.
async fn prepare(service: &Arc<Service>, size: Size) -> Result<Vec<VolumeRecord>> {
    let mut records = Vec::new();
    for number in 0..size.volumes {
        let (limits, open, labels) = Default::default();
        let create = Request::CreateVolume { name: format!("v{number}"), limits, open, labels };
        let Response::Volume(record) = service.send(Envelope::outside(ShardId::CLUSTER, create)).await? else {
            bail!("no volume");
        };
        records.push(record);
    }
    let mut session = Session::attach(service, 0).await?;
    for directory in 0..size.directories {
        let parent = session.create(InodeId::ROOT, format!("directory-{directory}"), NewNode::Directory).await?;
        for file in 0..PER_DIRECTORY {
            session.create(parent, format!("file-{file}"), NewNode::File).await?;
        }
    }
    session.send(Request::Detach).await?;
    Ok(records)
}

/// Copies the first volume's rows to the others, in the table of a stopped server.
fn multiply(path: &Path, records: &[VolumeRecord]) -> Result<()> {
    let table = FjallTable::open(path, FjallConfig::default())?;
    let prefix = |byte: u8, record: &VolumeRecord| [&[byte][..], &record.id.0.to_be_bytes()].concat();
    for byte in TABLES {
        let rows = table.range(KeyRange::prefix(prefix(byte, &records[0]))).collect::<Result<Vec<_>, _>>()?;
        for (record, part) in records[1..].iter().flat_map(|record| rows.chunks(4096).map(move |part| (record, part))) {
            let (start, mut batch) = (prefix(byte, record), Batch::new());
            for (key, value) in part {
                let value = if byte == VOLUMES { with_record(value, record)? } else { value.clone() };
                batch.put([&start[..], &key[start.len()..]].concat(), value);
            }
            table.commit(batch)?;
        }
    }
    Ok(table.persist()?)
}

/// A volume's row with another record. The row is its version, the record, and the counters.
fn with_record(row: &[u8], record: &VolumeRecord) -> Result<Bytes> {
    // A row and a message differ only in their first byte.
    let message = [&[codec::VERSION], &row[1..]].concat();
    let (_, counters): (VolumeRecord, (InodeId, u128, u64, u128, Generation)) = codec::decode(&message)?;
    Ok([&row[..1], &codec::encode(&(record, counters))[1..]].concat().into())
}

fn table_of(cluster: &Cluster, server: &str) -> PathBuf {
    cluster.folder().join("cluster").join(server).join("data/shard-1/table")
}

/// Stops the servers, gives each the same generated table, and starts them. Returns the table's size in MiB.
fn generate(cluster: &mut Cluster, records: &[VolumeRecord]) -> Result<String> {
    // Only the leader has certainly applied every change.
    let (leader, mut servers) = (cluster.leader_of(1)?, SERVERS);
    servers.sort_by_key(|server| *server != leader);
    for server in servers {
        cluster.server(server)?.terminate(LIMIT)?;
    }
    let [first, second, third] = servers.map(|server| table_of(cluster, server).display().to_string());
    multiply(first.as_ref(), records)?;
    let copy = format!("for to in {second} {third}; do rm -r $to && cp -a {first} $to && rm $to/OWNER; done");
    let size = shell(&format!("{copy}; du -sm {first} | cut -f1"), LIMIT)?;
    SERVERS.into_iter().try_for_each(|server| cluster.restart(server))?;
    cluster.wait_healthy(LIMIT)?;
    Ok(size.trim().into())
}

/// The CPU time of a process and all its threads.
fn cpu_time(pid: i32) -> Result<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let ticks = stat.rsplit(") ").next().context("a name")?.split(' ').skip(11).take(2).map(str::parse::<u64>);
    Ok(Duration::from_millis(10 * ticks.sum::<Result<u64, _>>()?))
}

/// Runs each kind of operation on all sessions at once, and notes the CPU time of the leader and of a follower.
async fn measure(mut sessions: Vec<Session>, size: Size, pids: [i32; 2]) -> Result<Vec<Session>> {
    for kind in ["lookup", "list", "create", "chmod", "rename", "unlink"] {
        let (before, begun) = ([cpu_time(pids[0])?, cpu_time(pids[1])?], Instant::now());
        let work = |mut session: Session| async move {
            for number in 0..size.operations {
                session.perform(kind, number, size.directories).await?;
            }
            anyhow::Ok(session)
        };
        sessions = sessions
            .into_iter()
            .map(work)
            .collect::<JoinSet<_>>()
            .join_all()
            .await
            .into_iter()
            .collect::<Result<_>>()?;
        let count = (size.operations * size.sessions) as u32;
        let [leader, follower] = [(cpu_time(pids[0])? - before[0]) / count, (cpu_time(pids[1])? - before[1]) / count];
        let rate = f64::from(count) / begun.elapsed().as_secs_f64();
        note(&format!("shard capacity: {kind}: leader {leader:.0?}, follower {follower:.0?}, {rate:.0} a second"));
    }
    Ok(sessions)
}

#[test]
fn a_shard_serves_generated_tables_and_fails_over() -> Result<()> {
    let size = match report::long() {
        true => Size { volumes: 1000, directories: 300, sessions: 32, operations: 1000 },
        false => Size { volumes: 3, directories: 2, sessions: 2, operations: 10 },
    };
    let (runtime, options) = (Runtime::new()?, Options { groups: Some(8), ..Options::default() });
    let (_entered, mut cluster) = (runtime.enter(), Cluster::start(&options)?);
    let service = Service::connect(&cluster)?;
    let records = runtime.block_on(prepare(&service, size))?;
    let mib = generate(&mut cluster, &records)?;
    let inodes = size.volumes * (1 + size.directories * (PER_DIRECTORY + 1));
    note(&format!("shard capacity: {inodes} inodes in {} volumes take {mib} MiB on each server", size.volumes));
    if !report::long() {
        let (found, is_clean) = cluster.admin_json(&["fsck", "--json"], LIMIT)?;
        assert!(is_clean && found["inodes"] == inodes, "{found}");
    }

    let attach = |number| runtime.block_on(Session::attach(&service, 1 + number * (size.volumes / size.sessions)));
    let mut sessions = (0..size.sessions).map(attach).collect::<Result<Vec<_>>>()?;
    let leader = cluster.leader_of(1)?;
    let follower = SERVERS.into_iter().find(|server| *server != leader).context("a follower")?;
    let pids = [cluster.server(&leader)?.pid(), cluster.server(follower)?.pid()].map(|pid| pid.expect("it runs"));
    sessions = runtime.block_on(measure(sessions, size, pids))?;
    let [resident, peak] = ["VmRSS", "VmHWM"].map(|field| status(pids[0], field) / MIB);
    note(&format!("shard capacity: the leader has {resident} MiB resident, and had {peak} at its peak"));

    for round in 0..3 {
        let (leader, begun) = (cluster.leader_of(1)?, Instant::now());
        cluster.server(&leader)?.kill()?;
        runtime.block_on(sessions[0].create(InodeId::ROOT, format!("after-{round}"), NewNode::File))?;
        let (failover, begun) = (begun.elapsed(), Instant::now());
        cluster.restart(&leader)?;
        note(&format!(
            "shard capacity: a create {failover:.0?} after the kill; the server restarted in {:.0?}",
            begun.elapsed()
        ));
        cluster.wait_healthy(LIMIT)?;
    }
    Ok(())
}
