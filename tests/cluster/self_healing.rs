//! Everyday trouble that the cluster overcomes without an operator: shortages, bad paths, lost names, replaced servers.

use anyhow::{Context, Result, ensure};
use holdfast_tests::cluster::free_address;
use holdfast_tests::command::{holdfast, quote, repository, shell};
use holdfast_tests::process::Process;
use holdfast_tests::{Cluster, Options, Up, can_mount, until};
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, prlimit};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::thread::{JoinHandle, spawn};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
const NETWORK_TOOLS: &[&str] = &["ip", "nft", "nsenter", "unshare"];
/// Enough files that every node is the primary of some.
const FILES: u8 = 24;

fn small() -> Options {
    Options { metadata: 1, storage: 1, replicas: 1, groups: Some(16), ..Options::default() }
}

fn mount(cluster: &mut Cluster) -> PathBuf {
    let number = cluster.mount().expect("mounted");
    cluster.mounted(number).path().to_path_buf()
}

fn write_files(at: &Path) -> Result<()> {
    for number in 0..FILES {
        let mut file = std::fs::File::create(at.join(format!("f{number}")))?;
        file.write_all(&vec![number; 20_000])?;
        file.sync_all()?;
    }
    Ok(())
}

fn check_files(at: &Path) -> Result<()> {
    for number in 0..FILES {
        ensure!(std::fs::read(at.join(format!("f{number}")))? == vec![number; 20_000], "f{number} differs");
    }
    Ok(())
}

/// Starts I/O on a thread of its own, because a hard mount waits forever.
fn begin(at: &Path, work: fn(&Path) -> Result<()>) -> JoinHandle<Result<()>> {
    let at = at.to_path_buf();
    spawn(move || work(&at))
}

fn finish(work: JoinHandle<Result<()>>) {
    until("the I/O to end", LIMIT, || work.is_finished().then_some(()).context("it still runs"))
        .expect("it does not hang");
    work.join().expect("no panic").expect("no error");
}

/// Rewrites a TOML file of the cluster's directory.
fn edit(cluster: &Cluster, file: &str, change: impl FnOnce(&mut toml::Table)) {
    let path = cluster.folder().join("cluster").join(file);
    let mut table: toml::Table = std::fs::read_to_string(&path).expect("readable").parse().expect("TOML");
    change(&mut table);
    std::fs::write(path, table.to_string()).expect("written");
}

/// The address with another host.
fn renamed(address: &toml::Value, host: &str) -> toml::Value {
    let (_, port) = address.as_str().and_then(|address| address.rsplit_once(':')).expect("HOST:PORT");
    format!("{host}:{port}").into()
}

/// Denies a server new descriptors until `work` has made it fail. The work must then end, and the process remain.
fn starve(cluster: &mut Cluster, server: &str, at: &Path, work: fn(&Path) -> Result<()>, fault: &str) {
    let server = cluster.server(server).expect("exists");
    let (pid, usual) = (Pid::from_raw(server.pid().expect("runs")), getrlimit(Resource::Nofile));
    prlimit(pid, Resource::Nofile, Rlimit { current: Some(3), ..usual }).expect("lowered");
    let work = begin(at, work);
    until(fault, LIMIT, || server.log().find(fault).context("not logged")).expect("the shortage is felt");
    prlimit(pid, Resource::Nofile, usual).expect("raised");
    finish(work);
    assert!(server.is_running());
}

#[test]
fn a_node_starts_with_more_extent_files_than_its_descriptor_limit() {
    let mut cluster = Cluster::start(&small()).expect("a healthy cluster");
    let data = cluster.folder().join("cluster/storage-1/data");
    cluster.server("storage-1").expect("exists").kill().expect("killed");
    for id in 1..1100 {
        let extent = std::fs::File::create(data.join(format!("extent-{id:08x}"))).expect("created");
        extent.set_len(64 << 20).expect("sparse");
    }
    cluster.server("storage-1").expect("exists").run_through(&["prlimit", "--nofile=512:1024"]);
    cluster.start_all().expect("healthy again");
    let pid = cluster.server("storage-1").expect("exists").pid().expect("runs");
    let soft = shell(&format!("prlimit --pid {pid} --nofile --noheadings --output SOFT"), LIMIT).expect("listed");
    assert_eq!(soft.trim(), "1024", "the node raises its soft limit");
}

#[test]
fn servers_recover_from_a_lack_of_descriptors() {
    if !can_mount("servers_recover_from_a_lack_of_descriptors", &[]) {
        return;
    }
    let mut cluster = Cluster::prepare(&small()).expect("prepared");
    // A small cache makes the tables flush, and so open a file, after a megabyte.
    edit(&cluster, "metadata-1/config.toml", |config| drop(config.insert("cache".into(), "1 MiB".into())));
    cluster.start_all().expect("a healthy cluster");
    let at = mount(&mut cluster);
    // Reading holes connects the mount. The first write then has to create an extent file.
    let holes = at.join("holes");
    std::fs::File::create(&holes).and_then(|file| file.set_len(32 << 20)).expect("created");
    std::fs::read(&holes).expect("read");
    starve(&mut cluster, "storage-1", &at, write_files, "disk leaves its views");
    let fill = |at: &Path| {
        for number in 0..150 {
            let path = at.join(format!("x{number}"));
            std::fs::write(&path, "")?;
            rustix::fs::setxattr(&path, "user.note", &[7; 60_000], rustix::fs::XattrFlags::empty())?;
        }
        Ok(std::fs::File::open(at)?.sync_all()?)
    };
    starve(&mut cluster, "metadata-1", &at, fill, "shard halted");
    cluster.wait_healthy(LIMIT).expect("healthy again");
    cluster.mounted(0).unmount().expect("unmounts");
    let at = mount(&mut cluster);
    check_files(&at).expect("nothing is lost");
    for number in 0..150 {
        let mut note = vec![0u8; 65_536];
        let length = rustix::fs::getxattr(at.join(format!("x{number}")), "user.note", &mut note[..]);
        assert_eq!((length, note[59_999]), (Ok(60_000), 7), "x{number}");
    }
}

/// A cluster with files, and a new mount that has cached none of them.
fn hosts_with_files() -> (Cluster, PathBuf) {
    let options = Options { storage: 3, replicas: 3, namespaces: true, ..small() };
    let mut cluster = Cluster::start(&options).expect("a healthy cluster");
    write_files(&mount(&mut cluster)).expect("written");
    cluster.mounted(0).unmount().expect("unmounts");
    let at = mount(&mut cluster);
    (cluster, at)
}

const LARGE_PACKETS: &str = "meta l4proto tcp meta length > 1400";

#[test]
fn a_node_that_sends_only_small_packets_is_taken_out() {
    if !can_mount("a_node_that_sends_only_small_packets_is_taken_out", NETWORK_TOOLS) {
        return;
    }
    let (cluster, at) = hosts_with_files();
    cluster.network().expect("hosts").drop_on("storage-3", "output", LARGE_PACKETS).expect("dropped");
    finish(begin(&at, check_files));
    until("status to name the node", LIMIT, || {
        let status = cluster.status()?;
        let is_named = status["reasons"].to_string().contains("storage node 3 sends heartbeats");
        ensure!(is_named && status["storage"][2]["in_sync_of"] == 0, "{status}");
        Ok(())
    })
    .expect("it is out");
    finish(begin(&at, write_files));
}

#[test]
fn a_mount_with_a_bad_path_to_one_node_is_served_by_the_others() {
    if !can_mount("a_mount_with_a_bad_path_to_one_node_is_served_by_the_others", NETWORK_TOOLS) {
        return;
    }
    let (cluster, at) = hosts_with_files();
    let network = cluster.network().expect("hosts");
    let from = network.address("storage-3").expect("known");
    network.drop_on("client", "input", &format!("ip saddr {from} {LARGE_PACKETS}")).expect("dropped");
    finish(begin(&at, check_files));
    let status = cluster.status().expect("a status");
    assert_eq!(status["storage"][2]["in_sync_of"], 16, "{status}");
}

#[test]
fn a_new_mount_reaches_a_leader_and_a_storage_node_whose_names_are_gone() {
    if !can_mount("a_new_mount_reaches_a_leader_and_a_storage_node_whose_names_are_gone", NETWORK_TOOLS) {
        return;
    }
    // These hosts have no route to a name server.
    let mut cluster = Cluster::prepare(&Options { metadata: 3, namespaces: true, ..small() }).expect("prepared");
    edit(&cluster, "storage-1/config.toml", |config| {
        let address = config.insert("address".into(), renamed(&config["address"], "gone.invalid"));
        config.insert("listen-address".into(), address.expect("it had one"));
    });
    cluster.start_all().expect("a healthy cluster");
    let leaders = [0, 1].map(|shard| cluster.leader_of(shard).expect("a leader"));
    edit(&cluster, "cluster.toml", |file| {
        let servers = file["metadata"].as_array_mut().expect("a list").iter_mut();
        for server in servers.filter(|server| leaders.contains(&format!("metadata-{}", server["id"]))) {
            server["address"] = renamed(&server["address"], "gone.invalid");
        }
    });
    finish(begin(&mount(&mut cluster), write_files));
    cluster.wait_healthy(LIMIT).expect("the admin command reaches them too");
}

#[test]
fn a_join_and_the_failover_controller_outlast_a_dead_name_server() {
    if !can_mount("a_join_and_the_failover_controller_outlast_a_dead_name_server", &["ip", "python3"]) {
        return;
    }
    let folder = tempfile::tempdir().expect("a folder");
    let words = [repository().join("tests/cluster/name_servers.py"), holdfast().expect("built"), folder.path().into()];
    let line = format!("unshare --net --mount-proc --pid --kill-child python3 {}", words.map(quote).join(" "));
    shell(&line, 2 * LIMIT).expect("both connect");
}

#[test]
fn servers_listen_on_every_address_that_their_name_stands_for() {
    if !can_mount("servers_listen_on_every_address_that_their_name_stands_for", NETWORK_TOOLS) {
        return;
    }
    let mut cluster = Cluster::prepare(&Options { namespaces: true, ..small() }).expect("prepared");
    let network = cluster.network().expect("hosts").clone();
    // The resolver sorts 127.0.0.2 before the address that other hosts use.
    let both = format!("127.0.0.2 store\n{} store\n", network.address("metadata-1").expect("known"));
    for (name, hosts) in [("metadata-1", both.as_str()), ("storage-1", "127.0.1.1 store\n")] {
        edit(&cluster, &format!("{name}/config.toml"), |config| {
            config.insert("listen-address".into(), renamed(&config["address"], "store"));
        });
        let (file, log) =
            (cluster.folder().join(format!("{name}.hosts")), cluster.folder().join(format!("{name}.log")));
        std::fs::write(&file, hosts).expect("written");
        let script = format!("mount --bind {} /etc/hosts && exec \"$@\"", quote(&file));
        let mut command = ["unshare", "--mount", "sh", "-c", &script, "sh"].map(str::to_owned).to_vec();
        let janitor = cluster.janitor().clone();
        let server = cluster.server(name).expect("exists");
        command.extend_from_slice(server.command());
        *server = Process::new(name, command, &log, &janitor);
    }
    cluster.start_all().expect("a healthy cluster");
    finish(begin(&mount(&mut cluster), write_files));
}

#[test]
fn a_new_worker_finds_the_servers_that_replaced_all_in_its_cluster_file() {
    if !can_mount("a_new_worker_finds_the_servers_that_replaced_all_in_its_cluster_file", &[]) {
        return;
    }
    let mut cluster = Cluster::start(&small()).expect("a healthy cluster");
    let first_file = std::fs::read(cluster.file()).expect("readable");
    let at = mount(&mut cluster);
    cluster.admin(&["metadata", "add", "2", &free_address().expect("a port")]).expect("recorded");
    cluster.start_more("metadata-2", "config.toml").expect("joins");
    cluster.wait_healthy(LIMIT).expect("it votes");
    cluster.admin(&["metadata", "remove", "1"]).expect("removed");
    cluster.server("metadata-1").expect("exists").kill().expect("killed");
    std::fs::write(cluster.file(), first_file).expect("written");
    finish(begin(&at, write_files));
    let worker = cluster.mounted(0).process().worker().expect("a worker");
    kill_process(Pid::from_raw(worker).expect("a pid"), Signal::KILL).expect("killed");
    finish(begin(&at, write_files));
}

#[test]
fn normal_operation_logs_no_warning() {
    if !can_mount("normal_operation_logs_no_warning", &[]) {
        return;
    }
    let mut up = Up::start(&[]).expect("up is ready");
    let mut second = up.mount_again("").expect("mounted");
    write_files(second.path()).expect("written");
    shell(&format!("cd {} && touch $(seq 200) && ls -l", quote(second.path())), LIMIT).expect("listed");
    second.unmount().expect("unmounts");
    check_files(up.mount()).expect("read");
    assert!(up.process().terminate(LIMIT).expect("stops").success());
    let log = up.process().log() + &second.process().log();
    // Whether a call is slow depends on the machine's load, and whether the pool is nearly full or in memory on its disk.
    let is_local = |line: &str| ["slow", "pool_nearly_full", "is in memory"].iter().any(|words| line.contains(words));
    let is_warning = |line: &&str| (line.contains("WARN") || line.contains("ERROR")) && !is_local(line);
    assert_eq!(log.lines().filter(is_warning).collect::<Vec<_>>(), Vec::<&str>::new());
}
