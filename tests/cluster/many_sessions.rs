//! A cluster with many sessions: the failover of its leader, and its status. The sessions are real clients with their own
//! connections, and only the last two tests give them kernel mounts.

use holdfast_client::{Call, Client, ClusterFile, MountOptions, Notice, OpenMode, Reply};
use holdfast_tests::mount::Wanted;
use holdfast_tests::process::Process;
use holdfast_tests::{Cluster, Options, bound, can_mount, note, report};
use holdfast_types::limits::{DRIFT_MARGIN, LEASE_TTL, SESSION_TTL};
use holdfast_types::{FileName, InodeId};
use holdfast_wire::lock::{Lock, LockKind, LockSpace};
use holdfast_wire::metadata::{ClientRecord, Request};
use holdfast_wire::namespace::NewNode;
use holdfast_wire::open::OpenPolicy;
use holdfast_wire::volume::{Labels, Limits};
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, setpriority_process, setrlimit};
use std::io::Write;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;

const LIMIT: Duration = Duration::from_secs(60);
/// A short run uses a tenth of these.
const VOLUMES: usize = 100;
/// Sessions per volume, and files that each session caches.
const SESSIONS: usize = 10;
const FILES: usize = 100;
/// Volumes whose sessions start concurrently. A new connection costs both ends a few milliseconds.
const AT_ONCE: usize = 10;
/// Enough for the connections of all clients, with a margin.
const DESCRIPTORS: u64 = 8192;
/// The longest allowed outage.
const SERVES: Duration = Duration::from_secs(3);

pub(crate) fn name(text: &str) -> FileName {
    FileName::new(text.as_bytes()).expect("a name")
}

fn volume(number: usize) -> String {
    format!("volume-{number}")
}

pub(crate) fn runtime(threads: usize) -> Runtime {
    Builder::new_multi_thread().worker_threads(threads).enable_all().build().expect("a runtime")
}

/// Raises the descriptor limit. Servers start later and inherit it.
fn allow_descriptors() {
    let limit = getrlimit(Resource::Nofile);
    if limit.current.is_some_and(|current| current < DESCRIPTORS) {
        let more = Rlimit { current: Some(DESCRIPTORS), ..limit };
        setrlimit(Resource::Nofile, more).expect("the descriptor limit can be raised");
    }
}

async fn connect(file: &ClusterFile, of: usize, host: usize) -> Client {
    connect_to(file, &volume(of), host).await
}

/// Opens another session on a volume. It lives as long as its runtime.
pub(crate) async fn connect_to(file: &ClusterFile, volume: &str, host: usize) -> Client {
    let record = ClientRecord { host: format!("host-{host}"), ..ClientRecord::default() };
    let options = MountOptions::new(volume.to_owned(), record);
    let (client, mut notices) = Client::connect(file, options).await.expect("attached");
    let heeds = client.clone();
    tokio::spawn(async move {
        while let Some(notice) = notices.recv().await {
            // There is no kernel cache.
            if let Notice::VolumeRecalled { event } = notice {
                heeds.invalidated(event);
            }
        }
    });
    client
}

/// Lists a volume until the session has a lease on every file and answers from its cache.
async fn keep(client: &Client) {
    let begun = Instant::now();
    loop {
        let (entries, end) = client.read_directory(InodeId::ROOT, 0, 2 * FILES as u32).await.expect("listed");
        assert!(end && entries.len() >= FILES, "{} entries", entries.len());
        let is_kept = |number: &usize| {
            let call = Call::Lookup { parent: InodeId::ROOT, name: name(&format!("f{number}")) };
            client.try_now(call).is_ok()
        };
        let kept = (0..FILES).filter(is_kept).count();
        if kept == FILES {
            return;
        }
        assert!(begun.elapsed() < LIMIT, "only {kept} files are cached");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Creates files in a session's own directory until that needs no leader. The last one has inherited a write lease,
/// which the session keeps because the file stays open for writing.
async fn write(client: &Client, host: usize) -> InodeId {
    let parent = client.lookup(InodeId::ROOT, name(&format!("d{host}"))).await.expect("found").inode;
    // Without `O_EXCL`, which always waits for the leader in a directory that another host has made.
    let open = Some(OpenMode { write: true, may_exist: true, ..OpenMode::default() });
    let begun = Instant::now();
    for number in (0..).take_while(|_| begun.elapsed() < LIMIT) {
        let (name, node) = (name(&format!("log{number}")), NewNode::File);
        // As the kernel does. A mount creates locally only if it knows the directory, and that the name is free.
        client.attributes(parent).await.expect("found");
        client.lookup(parent, name.clone()).await.expect_err("absent");
        let call = Call::Create { parent, name, node, mode: 0o644, umask: 0, uid: 0, gid: 0, exclusive: true, open };
        match client.try_now(call) {
            Ok(Ok(Reply::Created { attributes, .. })) => return attributes.inode,
            Ok(other) => panic!("not created: {other:?}"),
            Err(pending) => drop(pending.wait().await.expect("created")),
        }
    }
    panic!("no write lease is granted")
}

/// Whether a session locks its file without the leader.
fn locks_locally(client: &Client, inode: InodeId) -> bool {
    let kind = Some(LockKind::Exclusive);
    let lock = Lock { space: LockSpace::Whole, owner: 1, pid: 1, start: 0, end: i64::MAX as u64, kind };
    matches!(client.try_now(Call::SetLock { inode, lock, wait: false }), Ok(Ok(Reply::Locked { granted: true })))
}

/// The sessions of a volume, each with the file on which it has a write lease.
type Sessions = Vec<(Client, InodeId)>;

/// Creates a volume with its files and sessions.
async fn fill(file: ClusterFile, of: usize) -> (usize, Sessions) {
    let first = connect(&file, of, 0).await;
    for number in 0..FILES {
        first.make(InodeId::ROOT, name(&format!("f{number}")), NewNode::File, 0o644).await.expect("made");
    }
    for host in 0..SESSIONS {
        first.make(InodeId::ROOT, name(&format!("d{host}")), NewNode::Directory, 0o755).await.expect("made");
    }
    let mut others = JoinSet::new();
    for host in 1..SESSIONS {
        let file = file.clone();
        others.spawn(async move { connect(&file, of, host).await });
    }
    let mut clients = others.join_all().await;
    clients.push(first);
    let mut sessions = Vec::new();
    for (host, client) in clients.into_iter().enumerate() {
        let inode = write(&client, host).await;
        sessions.push((client, inode));
    }
    // Only now: the leader grants no write lease on what another session has just listed.
    for (client, _) in &sessions {
        keep(client).await;
    }
    (of, sessions)
}

async fn create_volumes(file: &ClusterFile, volumes: usize) {
    let cluster = holdfast_client::Cluster::connect(file).expect("a certificate");
    for number in 0..volumes {
        let (limits, open, labels) = (Limits::default(), OpenPolicy::default(), Labels::new());
        let request = Request::CreateVolume { name: volume(number), limits, open, labels };
        cluster.request(request, LIMIT).await.expect("created");
    }
}

/// Creates all volumes in order, each with its sessions.
async fn fill_all(file: &ClusterFile, volumes: usize) -> Vec<Sessions> {
    create_volumes(file, volumes).await;
    let mut all = Vec::new();
    for from in (0..volumes).step_by(AT_ONCE) {
        let some = (from..volumes.min(from + AT_ONCE)).map(|number| fill(file.clone(), number));
        all.extend(JoinSet::from_iter(some).join_all().await);
    }
    all.sort_by_key(|(number, _)| *number);
    all.into_iter().map(|(_, clients)| clients).collect()
}

/// In each volume, one session creates a file, which recalls the leases of all others. Returns the completion times,
/// measured from `begun`.
async fn change_all(sessions: &[Sessions], begun: Instant) -> Vec<Duration> {
    let make = |(number, clients): (usize, &Sessions)| {
        let client = clients[0].0.clone();
        async move {
            client.make(InodeId::ROOT, name("after"), NewNode::File, 0o644).await.expect("made");
            (number, begun.elapsed())
        }
    };
    let mut all = JoinSet::from_iter(sessions.iter().enumerate().map(make)).join_all().await;
    all.sort_unstable();
    all.into_iter().map(|(_, took)| took).collect()
}

#[test]
fn failover_is_fast_and_a_dead_client_stalls_only_its_volume() {
    let test = "many_sessions::failover_is_fast_and_a_dead_client_stalls_only_its_volume";
    if !can_mount(test, &[]) {
        return;
    }
    let volumes = if report::long() { VOLUMES } else { VOLUMES / 10 };
    allow_descriptors();
    let mut cluster = Cluster::start(&Options::default()).expect("a healthy cluster");
    let file = ClusterFile::load(&cluster.file()).expect("readable");
    let (lives, dies) = (runtime(2), runtime(1));
    let begun = Instant::now();
    let sessions = lives.block_on(fill_all(&file, volumes));
    // An extra session on the first volume.
    dies.block_on(async { keep(&connect(&file, 0, SESSIONS).await).await });
    let count = volumes * SESSIONS + 1;
    note(&format!(
        "{count} sessions with {} read leases began in {:.1} s",
        count * FILES,
        begun.elapsed().as_secs_f64()
    ));

    let leader = cluster.leader_of(1).expect("a leader exists");
    let writers = sessions.iter().flatten().filter(|(client, inode)| locks_locally(client, *inode)).count();
    // A session whose renewal is late at this moment has to ask.
    assert!(writers >= count * 9 / 10, "only {writers} sessions use a write lease");
    let begun = Instant::now();
    dies.shutdown_background();
    cluster.server(&leader).expect("there").kill().expect("killed");
    let (looked, changed) = lives.block_on(async {
        let looks = sessions[0][1].0.clone();
        let look = tokio::spawn(async move {
            // No session caches this.
            looks.usage().await.expect("told");
            begun.elapsed()
        });
        let changed = tokio::time::timeout(LIMIT, change_all(&sessions, begun)).await.expect("all are served");
        (look.await.expect("it is told"), changed)
    });
    let (held_up, others) = (changed[0], changed[1..].iter().max().expect("other volumes"));
    bound::check(&format!("a failover under {count} sessions"), *others, SERVES);
    bound::check("a query of the dead client's volume", looked, SERVES);
    let late = held_up.saturating_sub(looked + SESSION_TTL);
    bound::check("a change after the dead client's session had ended", late, DRIFT_MARGIN);
    assert!(held_up >= LEASE_TTL, "a change waited only {held_up:?} for the dead client's lease");
    // Calls that had all waited for the dead client would end together.
    let gap = held_up.saturating_sub(looked.max(*others));
    assert!(gap > DRIFT_MARGIN, "other calls ended only {gap:?} before the one that must wait for the dead client");
    assert!(sessions.iter().flatten().all(|(client, _)| client.is_attached()), "all other sessions survive");
    lives.shutdown_background();
}

/// Every volume is at its limit, so the status also carries a finding for each.
#[test]
fn status_is_quick_with_a_thousand_volumes_and_sessions() {
    let count = if report::long() { 1000 } else { 50 };
    allow_descriptors();
    let cluster = Cluster::start(&Options { storage: 1, replicas: 1, ..Options::default() }).expect("healthy");
    let (file, lives) = (ClusterFile::load(&cluster.file()).expect("readable"), runtime(2));
    let create = |number| {
        let file = file.clone();
        async move {
            let (limits, open, labels) =
                (Limits { bytes: Some(0), inodes: None }, OpenPolicy::default(), Labels::new());
            let request = Request::CreateVolume { name: volume(number), limits, open, labels };
            let admin = holdfast_client::Cluster::connect(&file).expect("a certificate");
            admin.request(request, LIMIT).await.expect("created");
            connect(&file, number, 0).await
        }
    };
    let mut sessions = Vec::new();
    for from in (0..count).step_by(AT_ONCE) {
        sessions
            .extend(lives.block_on(async { JoinSet::from_iter((from..from + AT_ONCE).map(create)).join_all().await }));
    }
    for (words, list) in
        [(&["status", "--json"][..], "/findings"), (&["volume", "list", "--json"], ""), (&["events", "--json"], "")]
    {
        let begun = Instant::now();
        let text = cluster.admin(words).expect("answered");
        bound::check(&format!("{words:?} with {count} volumes and sessions"), begun.elapsed(), Duration::from_secs(1));
        let answer: serde_json::Value = serde_json::from_str(&text).expect("JSON");
        assert!(
            answer.pointer(list).and_then(|list| list.as_array()).is_some_and(|list| list.len() >= count),
            "{words:?}"
        );
    }
    assert_eq!(cluster.status().expect("a status")["sessions"], sessions.len());
    lives.shutdown_background();
}

/// Mounts each of `count` volumes.
fn mount_all(cluster: &mut Cluster, count: usize) {
    let begun = Instant::now();
    for from in (0..count).step_by(AT_ONCE) {
        for number in from..from + AT_ONCE {
            cluster.prepare_mount_of(&Wanted { volume: &volume(number), ..Wanted::default() }).expect("prepared");
            cluster.mounted(number).process().start().expect("started");
        }
        (from..from + AT_ONCE).for_each(|number| cluster.mounted(number).wait_ready().expect("mounted"));
    }
    note(&format!("{count} kernel mounts started in {:.1} s", begun.elapsed().as_secs_f64()));
}

/// Each mount has its own volume, supervisor and worker. The long run takes about 15 GiB of memory.
#[test]
fn many_kernel_mounts_keep_their_files_across_a_failover() {
    if !can_mount("many_sessions::many_kernel_mounts_keep_their_files_across_a_failover", &[]) {
        return;
    }
    let count = if report::long() { 1000 } else { AT_ONCE };
    allow_descriptors();
    let mut cluster = Cluster::start(&Options::default()).expect("a healthy cluster");
    let file = ClusterFile::load(&cluster.file()).expect("readable");
    if report::long() {
        // So many mounts saturate two cores. A server with the share of one mount would miss its heartbeats.
        cluster.servers().iter().for_each(give_priority);
    }
    runtime(1).block_on(create_volumes(&file, count));
    mount_all(&mut cluster, count);
    let append_everywhere = |cluster: &mut Cluster| {
        let begun = Instant::now();
        for number in 0..count {
            let path = cluster.mounted(number).path().join("log");
            let mut log = std::fs::File::options().create(true).append(true).open(path).expect("opened");
            writeln!(log, "{number}").and_then(|()| log.sync_all()).expect("durable");
        }
        begun.elapsed().as_secs_f64()
    };
    let before = append_everywhere(&mut cluster);
    let leader = cluster.leader_of(1).expect("a leader exists");
    cluster.server(&leader).expect("there").kill().expect("killed");
    let after = append_everywhere(&mut cluster);
    note(&format!("a synced append on each in turn took {before:.1} s, and {after:.1} s across the leader's death"));
    for number in 0..count {
        let mount = cluster.mounted(number);
        assert_eq!(std::fs::read_to_string(mount.path().join("log")).expect("read"), format!("{number}\n{number}\n"));
        mount.unmount().expect("unmounted");
    }
}

/// The metadata servers stand still until every connection to them has timed out, and abandoned attempts have gathered
/// in their sockets.
#[test]
fn remote_mounts_return_after_a_pause_with_few_handshakes() {
    if !can_mount("many_sessions::remote_mounts_return_after_a_pause_with_few_handshakes", &["ip"]) {
        return;
    }
    let (count, pause) = if report::long() { (300, 30) } else { (AT_ONCE, 8) };
    allow_descriptors();
    let options = Options { namespaces: true, groups: Some(16), ..Options::default() };
    let mut cluster = Cluster::prepare(&options).expect("prepared");
    for server in cluster.servers() {
        server.set_variable("HOLDFAST_LOG", "info,holdfast_rpc::server=debug");
    }
    cluster.start_all().expect("healthy");
    for number in 0..count {
        cluster.admin(&["volume", "create", &volume(number)]).expect("created");
    }
    mount_all(&mut cluster, count);
    let paths: Vec<_> = (0..count).map(|number| cluster.mounted(number).path().join("after")).collect();
    let servers: Vec<_> = cluster.servers().iter().filter(|server| server.name().starts_with("metadata")).collect();
    if report::long() {
        // Each server now gets no more processor time than one of the mounts. The overload must still end.
        pause_and_write(&servers, pause, &paths, 2 * LIMIT);
        servers.iter().copied().for_each(give_priority);
    }
    pause_and_write(&servers, pause, &paths, Duration::from_secs(15));
    for (number, path) in paths.iter().enumerate() {
        assert_eq!(std::fs::read(path).expect("read"), b"back");
        cluster.mounted(number).unmount().expect("unmounted");
    }
}

/// Keeps the mounts from taking a server's processor time, as if it had its own host.
fn give_priority(server: &Process) {
    for thread in std::fs::read_dir(format!("/proc/{}/task", server.pid().expect("running"))).expect("listed") {
        let id = thread.expect("listed").file_name().to_string_lossy().parse().expect("a thread's id");
        let set = setpriority_process(Pid::from_raw(id), -19);
        assert!(matches!(set, Ok(()) | Err(rustix::io::Errno::SRCH)), "{set:?}");
    }
}

/// Stops the servers for `pause` seconds. Then each of the files must be written and synced `within` that time.
fn pause_and_write(servers: &[&Process], pause: u64, paths: &[PathBuf], within: Duration) {
    let logged = |text: &str| servers.iter().map(|server| server.log().matches(text).count()).sum::<usize>();
    servers.iter().for_each(|server| server.suspend().expect("paused"));
    let before = (logged("handshake began"), logged("handshake succeeded"));
    std::thread::sleep(Duration::from_secs(pause));
    servers.iter().for_each(|server| server.signal(Signal::CONT).expect("resumed"));
    let begun = Instant::now();
    std::thread::scope(|scope| {
        for path in paths {
            scope.spawn(move || {
                let mut file = std::fs::File::create(path).expect("created");
                file.write_all(b"back").and_then(|()| file.sync_all()).expect("durable");
            });
        }
    });
    bound::check(&format!("the return of {} mounts", paths.len()), begun.elapsed(), within);
    let handshakes = logged("handshake began") - before.0;
    let connections = logged("handshake succeeded") - before.1;
    note(&format!("{handshakes} handshakes for {connections} connections"));
    // Each server wastes a few handshakes before it notices the surge, which only many mounts outweigh.
    assert!(handshakes < 2 * connections || !report::long(), "{handshakes} handshakes for {connections} connections");
}
