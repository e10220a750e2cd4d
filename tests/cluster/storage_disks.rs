//! Storage directories that are not what they claim to be: restored from a copy, empty, swapped, or cloned.

use holdfast_tests::cluster::free_address;
use holdfast_tests::command::{holdfast, quote, run, shell};
use holdfast_tests::{Cluster, Options, can_mount, until};
use rustix::process::Signal;
use std::io::Write;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
const NODES: [&str; 3] = ["storage-1", "storage-2", "storage-3"];
/// Enough for every group to hold some.
const FILES: usize = 24;

fn start(options: Options) -> Cluster {
    Cluster::start(&Options { metadata: 1, groups: Some(4), ..options }).expect("a healthy cluster")
}

fn home(cluster: &Cluster, server: &str) -> PathBuf {
    cluster.folder().join("cluster").join(server)
}

fn sh(cluster: &Cluster, line: &str) -> String {
    shell(&format!("cd {} && {line}", quote(cluster.folder().join("cluster"))), LIMIT).expect(line)
}

fn content(version: u8, file: usize) -> Vec<u8> {
    (0..20_000).map(|at| (at + file) as u8 ^ version).collect()
}

/// Overwrites and syncs all files through a new mount.
fn write(cluster: &mut Cluster, version: u8) {
    let mount = cluster.mount().expect("mounted");
    for number in 0..FILES {
        let path = cluster.mounted(mount).path().join(number.to_string());
        let mut file = std::fs::File::options().write(true).create(true).truncate(false).open(path).expect("opened");
        file.write_all(&content(version, number)).and_then(|()| file.sync_all()).expect("durable");
    }
    cluster.mounted(mount).unmount().expect("unmounted");
}

fn assert_holds(cluster: &mut Cluster, version: u8) {
    let mount = cluster.mount().expect("mounted");
    let at = cluster.mounted(mount).path().to_path_buf();
    let is_wrong = |file: &usize| std::fs::read(at.join(file.to_string())).expect("read") != content(version, *file);
    assert_eq!((0..FILES).filter(is_wrong).count(), 0, "files that are not of version {version}");
    cluster.mounted(mount).unmount().expect("unmounted");
}

/// Copies a server's data directory while its process is frozen, as a snapshot does.
fn snapshot(cluster: &mut Cluster, server: &str) {
    cluster.server(server).unwrap().suspend().expect("frozen");
    sh(cluster, &format!("rm -rf ../copy && cp -a --sparse=always {server}/data ../copy"));
    cluster.server(server).unwrap().signal(Signal::CONT).expect("continued");
    cluster.wait_healthy(LIMIT).expect("healthy after the snapshot");
}

fn restore(cluster: &Cluster, server: &str) {
    sh(cluster, &format!("rm -r {server}/data && mv ../copy {server}/data"));
}

fn kill(cluster: &mut Cluster, servers: &[&str]) {
    for server in servers {
        cluster.server(server).unwrap().suspend().expect("frozen");
    }
    for server in servers {
        cluster.server(server).unwrap().kill().expect("killed");
    }
}

fn stop(cluster: &mut Cluster, server: &str) {
    assert!(cluster.server(server).unwrap().terminate(LIMIT).expect("stopped").success());
}

fn wait_for_reason(cluster: &Cluster, words: &str) {
    until(words, LIMIT, || {
        let status = cluster.status()?;
        anyhow::ensure!(status["reasons"].to_string().contains(words), "{status}");
        Ok(())
    })
    .unwrap();
}

/// Starts a storage node that must fail, and returns its error output.
fn refusal(config: PathBuf) -> String {
    let said = run(Command::new(holdfast().unwrap()).args(["storage", "--config"]).arg(config), LIMIT).expect("ends");
    assert!(!said.success && !said.stdout.contains("ready"), "{}{}", said.stdout, said.stderr);
    said.stderr
}

#[test]
fn a_restored_disk_never_wins() {
    if !can_mount("a_restored_disk_never_wins", &[]) {
        return;
    }
    let mut cluster = start(Options::default());
    write(&mut cluster, 1);

    // A copy of an earlier incarnation comes back first after a crash of everything.
    stop(&mut cluster, "storage-3");
    sh(&cluster, "cp -a --sparse=always storage-3/data ../copy");
    cluster.start_all().expect("healthy");
    write(&mut cluster, 2);
    kill(&mut cluster, &["metadata-1", "storage-1", "storage-2", "storage-3"]);
    restore(&cluster, "storage-3");
    cluster.restart("metadata-1").and_then(|()| cluster.restart("storage-3")).expect("ready");
    wait_for_reason(&cluster, "These disks returned outdated or empty: disk 1 of storage node 3");
    cluster.start_all().expect("healthy");
    assert_holds(&mut cluster, 2);

    // A copy of the incarnation that the views list, on the node that died last and so is the only one in sync.
    snapshot(&mut cluster, "storage-3");
    write(&mut cluster, 3);
    kill(&mut cluster, &["storage-1", "storage-2"]);
    wait_for_reason(&cluster, "4 groups have too few members in sync");
    kill(&mut cluster, &["storage-3"]);
    restore(&cluster, "storage-3");
    cluster.restart("storage-3").expect("ready");
    wait_for_reason(&cluster, "holdfast admin storage recover");
    cluster.start_all().expect("healthy");
    assert_holds(&mut cluster, 3);
    cluster.scrub().expect("all replicas are equal");
}

#[test]
fn a_sole_survivor_serves_after_operator_consent() {
    if !can_mount("a_sole_survivor_serves_after_operator_consent", &[]) {
        return;
    }
    let mut cluster = start(Options::default());
    write(&mut cluster, 1);
    kill(&mut cluster, &["metadata-1", "storage-1", "storage-2", "storage-3"]);
    cluster.restart("metadata-1").and_then(|()| cluster.restart("storage-2")).expect("ready");
    wait_for_reason(&cluster, "4 groups are unavailable");
    wait_for_reason(&cluster, "Start disk 1 of storage node 1, disk 1 of storage node 3");
    assert!(cluster.admin(&["storage", "recover"]).expect("recovered").contains("4 groups restart"));
    assert_holds(&mut cluster, 1);
    // The node has served alone since then, so it needs no second confirmation.
    cluster.restart("storage-2").expect("ready");
    assert_holds(&mut cluster, 1);
    cluster.start_all().expect("healthy");
}

#[test]
fn a_single_replica_restarts_but_not_from_an_old_copy() {
    if !can_mount("a_single_replica_restarts_but_not_from_an_old_copy", &[]) {
        return;
    }
    let mut cluster = start(Options { storage: 1, replicas: 1, ..Options::default() });
    write(&mut cluster, 1);
    snapshot(&mut cluster, "storage-1");
    cluster.restart("storage-1").expect("ready");
    write(&mut cluster, 2);
    kill(&mut cluster, &["storage-1"]);
    restore(&cluster, "storage-1");
    cluster.restart("storage-1").expect("ready");
    wait_for_reason(&cluster, "4 groups are unavailable");
    let refused = cluster.admin(&["storage", "recover"]).expect_err("it would lose data");
    assert!(format!("{refused:#}").contains("recover --accept-data-loss"), "{refused:#}");
    cluster.admin(&["storage", "recover", "--accept-data-loss"]).expect("recovered");
    cluster.wait_healthy(LIMIT).expect("healthy");
    assert_holds(&mut cluster, 1);
}

#[test]
fn a_copy_of_the_running_incarnation_is_exposed_by_the_metadata() {
    if !can_mount("a_copy_of_the_running_incarnation_is_exposed_by_the_metadata", &[]) {
        return;
    }
    let mut cluster = start(Options { storage: 1, replicas: 1, ..Options::default() });
    write(&mut cluster, 1);
    snapshot(&mut cluster, "storage-1");
    // The node reports a write, the leader records that, and the node stores the answer. Each takes a heartbeat.
    let file = home(&cluster, "storage-1").join("data/.watermark");
    for _ in 0..3 {
        let before = std::fs::read(&file).ok();
        write(&mut cluster, 2);
        until("a newer watermark", LIMIT, || {
            anyhow::ensure!(std::fs::read(&file).ok() != before, "it is unchanged");
            Ok(())
        })
        .unwrap();
    }
    kill(&mut cluster, &["metadata-1", "storage-1"]);
    sh(&cluster, "mv storage-1/data ../current && mv ../copy storage-1/data");
    cluster.restart("metadata-1").and_then(|()| cluster.restart("storage-1")).expect("ready");
    wait_for_reason(&cluster, "Put the current data back; or give up the newer writes");
    stop(&mut cluster, "storage-1");
    sh(&cluster, "rm -r storage-1/data && mv ../current storage-1/data");
    cluster.start_all().expect("healthy");
    assert_holds(&mut cluster, 2);
}

#[test]
fn an_empty_or_swapped_disk_is_refused_until_declared_new() {
    if !can_mount("an_empty_or_swapped_disk_is_refused_until_declared_new", &[]) {
        return;
    }
    let mut cluster = start(Options::default());
    write(&mut cluster, 1);
    stop(&mut cluster, "storage-3");
    let (config, data) = (home(&cluster, "storage-3").join("config.toml"), home(&cluster, "storage-3").join("data"));
    sh(&cluster, "rm -r storage-3/data");
    assert!(refusal(config.clone()).contains("If the disk is not mounted, mount it"));
    assert!(!data.exists());

    // A container sees its host's empty mount point as a bind mount.
    cluster.janitor().promise(&format!("umount -l {}", quote(&data))).unwrap();
    sh(&cluster, "mkdir storage-3/data ../empty && mount --bind ../empty storage-3/data");
    assert!(refusal(config.clone()).contains("/new-disk"));
    assert_eq!(sh(&cluster, "umount storage-3/data && ls -A ../empty"), "");

    snapshot_of_another(&mut cluster);
    assert!(refusal(config).contains("Mount the right disk at this path"));

    sh(&cluster, "rm -r storage-3/data && mkdir storage-3/data && touch storage-3/data/new-disk");
    cluster.start_all().expect("refilled");
    assert!(!data.join("new-disk").exists(), "the consent covers one disk");

    stop(&mut cluster, "storage-3");
    sh(&cluster, "mount -t tmpfs -o size=2g none storage-3/data");
    cluster.start_all().expect("an empty file system refills by itself");
    stop(&mut cluster, "storage-1");
    stop(&mut cluster, "storage-2");
    assert_holds(&mut cluster, 1);
}

/// Puts a copy of node 1's disk where node 3's belongs.
fn snapshot_of_another(cluster: &mut Cluster) {
    cluster.server("storage-1").unwrap().suspend().expect("frozen");
    sh(cluster, "cp -a --sparse=always storage-1/data/. storage-3/data");
    cluster.server("storage-1").unwrap().signal(Signal::CONT).expect("continued");
}

#[test]
fn a_node_serves_with_one_disk_unmounted() {
    if !can_mount("a_node_serves_with_one_disk_unmounted", &[]) {
        return;
    }
    let mut cluster = start(Options { disks: 2, ..Options::default() });
    stop(&mut cluster, "storage-3");
    sh(&cluster, "mv storage-3/disk-2 ../disk && mkdir storage-3/disk-2");
    for _ in 0..2 {
        cluster.restart("storage-3").expect("ready");
        until("the disk to be reported", LIMIT, || {
            let status = cluster.status()?;
            anyhow::ensure!(status["storage"][2]["disks"][1]["state"] == "failed", "{status}");
            Ok(())
        })
        .unwrap();
        stop(&mut cluster, "storage-3");
        assert_eq!(sh(&cluster, "ls -A storage-3/disk-2"), "");
    }
    cluster.restart("storage-3").expect("ready");
    sh(&cluster, "mv -T ../disk storage-3/disk-2");
    wait_for_second_disk(&cluster, 3, true);
    cluster.wait_healthy(LIMIT).expect("the late disk has joined by itself");
}

/// Waits until a node's second disk is in use, or until it is not and has a finding.
fn wait_for_second_disk(cluster: &Cluster, node: usize, is_used: bool) {
    until("the state of the second disk", LIMIT, || {
        let status = cluster.status()?;
        let state = &status["storage"][node - 1]["disks"][1]["state"];
        anyhow::ensure!(state.is_string() && (state != "failed") == is_used, "{status}");
        let subject = format!("disk 2 of storage node {node}");
        anyhow::ensure!(is_used || status["findings"].to_string().contains(&subject), "{status}");
        Ok(())
    })
    .unwrap();
}

#[test]
fn an_added_disk_is_a_finding_until_it_is_writable() {
    if !can_mount("an_added_disk_is_a_finding_until_it_is_writable", &[]) {
        return;
    }
    let mut cluster = start(Options { storage: 1, replicas: 1, ..Options::default() });
    let added = home(&cluster, "storage-1").join("added");
    cluster.janitor().promise(&format!("umount -l {}", quote(&added))).unwrap();
    // With another file on the file system, only the cluster can tell that the disk is new.
    sh(&cluster, "cd storage-1 && mkdir added && mount -t tmpfs -o size=1g none added && touch added/other");
    sh(&cluster, "mount -o remount,ro storage-1/added");
    sh(&cluster, r#"printf '\n[[disks]]\nid = 2\npath = "added/data"\n' >> storage-1/config.toml"#);
    for _ in 0..2 {
        stop(&mut cluster, "storage-1");
        cluster.restart("storage-1").expect("ready");
        wait_for_second_disk(&cluster, 1, false);
    }
    sh(&cluster, "mount -o remount,rw storage-1/added");
    wait_for_second_disk(&cluster, 1, true);
    let log = cluster.server("storage-1").unwrap().log();
    assert!(log.lines().any(|line| line.contains("added/data") && line.contains("is in memory (tmpfs)")), "{log}");
}

#[test]
fn a_clone_of_a_running_node_is_refused() {
    if !can_mount("a_clone_of_a_running_node_is_refused", &[]) {
        return;
    }
    let mut cluster = start(Options { storage: 1, replicas: 1, ..Options::default() });
    write(&mut cluster, 1);
    snapshot(&mut cluster, "storage-1");
    write(&mut cluster, 2);
    let address = free_address().unwrap();
    sh(&cluster, "mkdir ../clone && cp storage-1/*.pem ../clone && ln -s $PWD/storage-1/data ../clone");
    let config = std::fs::read_to_string(home(&cluster, "storage-1").join("config.toml")).unwrap();
    let mut config: toml::Table = config.parse().unwrap();
    config.insert("address".into(), address.into());
    config.insert("telemetry-address".into(), "off".into());
    let path = cluster.folder().join("clone/config.toml");
    std::fs::write(&path, config.to_string()).unwrap();
    let said = refusal(path.clone());
    assert!(said.contains("in use by another Holdfast process"), "{said}");
    sh(&cluster, "rm ../clone/data && mv ../copy ../clone/data");
    let said = refusal(path);
    assert!(said.contains("storage node 1 already runs at"), "{said}");
    assert_holds(&mut cluster, 2);
}

#[test]
fn storage_nodes_reject_rolled_back_metadata() {
    if !can_mount("storage_nodes_reject_rolled_back_metadata", &[]) {
        return;
    }
    let mut cluster = start(Options::default());
    snapshot(&mut cluster, "metadata-1");
    stop(&mut cluster, "storage-1");
    cluster.start_all().expect("healthy");
    write(&mut cluster, 1);
    stop(&mut cluster, "metadata-1");
    NODES[1..].iter().for_each(|node| stop(&mut cluster, node));
    sh(&cluster, "mv metadata-1/data ../current && mv ../copy metadata-1/data");
    cluster.restart("metadata-1").expect("ready");
    NODES[1..].iter().for_each(|node| cluster.server(node).unwrap().start().expect("started"));
    wait_for_reason(&cluster, "changes that were seen by storage node 1, storage node 2, storage node 3");
    stop(&mut cluster, "metadata-1");
    sh(&cluster, "rm -r metadata-1/data && mv ../current metadata-1/data");
    cluster.start_all().expect("healthy");
    assert_holds(&mut cluster, 1);
}

/// Nothing is written, so only the servers' own looks can find the fault.
#[test]
fn an_idle_disk_that_shuts_down_is_reported_and_closed() {
    if !can_mount("an_idle_disk_that_shuts_down_is_reported_and_closed", &["mkfs.ext4"]) {
        return;
    }
    let small_disks = Some((vec!["storage-1".into(), "metadata-3".into()], 512 << 20));
    let options = Options { storage: 1, replicas: 1, groups: Some(4), small_disks, ..Options::default() };
    let mut cluster = Cluster::prepare(&options).expect("prepared");
    let second = format!("\n[[disks]]\nid = 2\npath = {:?}\n", cluster.folder().join("second"));
    sh(&cluster, &format!("echo {} >> storage-1/config.toml", quote(second)));
    cluster.start_all().expect("healthy");
    let pid = cluster.server("storage-1").unwrap().pid().expect("it runs");
    let dead = home(&cluster, "storage-1");
    let open_files = || {
        let descriptors = std::fs::read_dir(format!("/proc/{pid}/fd")).expect("the same process runs").flatten();
        descriptors.filter(|entry| entry.path().read_link().is_ok_and(|file| file.starts_with(&dead))).count()
    };
    assert!(open_files() > 0);
    for server in ["storage-1", "metadata-3"] {
        cluster.shut_down_disk_of(server).expect("shut down");
    }
    until("both findings, and the end of the open files", LIMIT, || {
        let findings = cluster.status()?["findings"].to_string();
        anyhow::ensure!(findings.contains("disk_failed") && findings.contains("metadata_server_halted"), "{findings}");
        anyhow::ensure!(open_files() == 0, "{} files are open", open_files());
        Ok(())
    })
    .unwrap();
    assert_eq!(cluster.status().unwrap()["storage"][0]["disks"][1]["state"], "up");
    assert!(!cluster.server("storage-1").unwrap().log().contains("restarting"));
}

#[test]
fn a_new_directory_on_a_volume_is_refused_and_an_existing_one_reported() {
    if !can_mount("a_new_directory_on_a_volume_is_refused_and_an_existing_one_reported", &[]) {
        return;
    }
    let small = Options { metadata: 1, storage: 1, replicas: 1, groups: Some(4), ..Options::default() };
    let mut outer = Cluster::start(&small).expect("healthy");
    let mount = outer.mount().expect("mounted");
    let volume = outer.mounted(mount).path().to_path_buf();
    let mut inner = Cluster::prepare(&small).expect("prepared");
    let refuses = |command: &mut Command| {
        let said = run(command, LIMIT).expect("ends");
        assert!(!said.success && said.stderr.contains("is on the Holdfast volume \"main\""), "{}", said.stderr);
    };
    // A small capacity keeps the journal small.
    sh(&inner, r#"sed -i '/^\[\[disks]]/a capacity = "256 MiB"' storage-1/config.toml"#);
    let link = |server: &str| format!("ln -s {} {server}/data", quote(volume.join(server)));
    for (kind, server, permit) in
        [("metadata", "metadata-1", "echo form >START"), ("storage", "storage-1", "touch new-disk")]
    {
        sh(
            &inner,
            &format!(
                "mkdir -p {server}/data && mv {server}/data aside && mkdir {} && {}",
                quote(volume.join(server)),
                link(server)
            ),
        );
        sh(&inner, &format!("cd {server}/data && {permit}"));
        refuses(
            Command::new(holdfast().unwrap()).args([kind, "--config"]).arg(home(&inner, server).join("config.toml")),
        );
        assert_eq!(std::fs::read_dir(volume.join(server)).unwrap().count(), 1, "{server} has written there");
        sh(&inner, &format!("rm -r {} {server}/data && mv aside {server}/data", quote(volume.join(server))));
    }
    let mut create = Command::new(holdfast().unwrap());
    create.args(["host", "--directory"]).arg(inner.folder().join("host"));
    create.args(["create", "--address", &free_address().unwrap()]);
    refuses(create.arg("--disk").arg(volume.join("disk")));

    inner.start_all().expect("healthy");
    assert_eq!(inner.status().unwrap()["storage"][0]["disks"][0]["capacity"], 256 << 20);
    for server in ["storage-1", "metadata-1"] {
        stop(&mut inner, server);
        sh(&inner, &format!("mv {server}/data {} && {}", quote(volume.join(server)), link(server)));
    }
    inner.start_all().expect("still healthy");
    until("both findings", LIMIT, || {
        let findings = inner.status()?["findings"].to_string();
        anyhow::ensure!(findings.contains("disk_on_volume") && findings.contains("metadata_on_volume"), "{findings}");
        Ok(())
    })
    .unwrap();
    // The kernel ends a killed server's io_uring requests after its exit, and their files keep the mount busy.
    for server in ["storage-1", "metadata-1"] {
        stop(&mut inner, server);
    }
    drop(inner);
    outer.mounted(mount).unmount().expect("unmounted");
}
