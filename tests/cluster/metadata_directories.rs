//! A metadata directory that is an old copy, a clone, another server's, or empty never wins: its server catches up,
//! waits, or is refused with the remedy. An intact majority resumes without the others. In most of these tests, volumes
//! stand for acknowledged changes.

use anyhow::Context;
use holdfast_tests::cluster::free_address;
use holdfast_tests::command::{holdfast, run, shell};
use holdfast_tests::process::Process;
use holdfast_tests::{Cluster, Options, can_mount, until};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);

fn options(metadata: u32) -> Options {
    Options { metadata, storage: 1, replicas: 1, groups: Some(4), ..Options::default() }
}

fn folder(cluster: &Cluster, id: u64) -> PathBuf {
    cluster.folder().join(format!("cluster/metadata-{id}"))
}

fn server(cluster: &mut Cluster, id: u64) -> &mut Process {
    cluster.server(&format!("metadata-{id}")).expect("ours")
}

fn kill(cluster: &mut Cluster, ids: &[u64]) {
    ids.iter().for_each(|id| server(cluster, *id).kill().expect("killed"));
}

fn start(cluster: &mut Cluster, ids: &[u64]) {
    ids.iter().for_each(|id| cluster.restart(&format!("metadata-{id}")).expect("starts"));
}

/// Runs a shell line in a server's folder.
fn in_folder(cluster: &Cluster, id: u64, line: &str) {
    shell(&format!("cd '{}' && {line}", folder(cluster, id).display()), LIMIT).expect(line);
}

fn create(cluster: &Cluster, volume: &str) {
    // An attempt that fails with a leader change may still be committed, and the next one then finds the volume.
    let attempt = || match cluster.admin(&["volume", "create", volume]) {
        Err(_) if cluster.admin(&["volume", "list"])?.lines().any(|line| line == volume) => Ok(()),
        result => result.map(drop),
    };
    until("a volume is created", LIMIT, attempt).expect("a leader serves");
}

fn assert_volumes(cluster: &Cluster, wanted: &[&str]) {
    let listed = until("a list", LIMIT, || cluster.admin(&["volume", "list"])).expect("a leader serves");
    assert!(wanted.iter().all(|name| listed.lines().any(|line| line == *name)), "{wanted:?} in {listed:?}");
}

/// Waits until a process has logged `text` beyond the first `from` bytes of its log.
fn until_logged(process: &Process, from: usize, text: &str) {
    until(
        text,
        LIMIT,
        || if process.log()[from..].contains(text) { Ok(()) } else { anyhow::bail!(process.log_tail()) },
    )
    .expect("the expected log line");
}

/// The error output of a server that refuses to run with a configuration.
fn refusal(config: &Path) -> String {
    let mut command = Command::new(holdfast().expect("built"));
    let said = run(command.args(["metadata", "--config"]).arg(config), LIMIT).expect("it ends");
    assert!(!said.success && !said.stderr.contains("panicked"), "{}", said.stderr);
    said.stderr
}

/// Writes a variant of a server's configuration.
fn configure(cluster: &Cluster, id: u64, changes: &[(&str, toml::Value)]) -> PathBuf {
    let text = std::fs::read_to_string(folder(cluster, id).join("config.toml")).expect("read");
    let mut table: toml::Table = text.parse().expect("TOML");
    table.extend(changes.iter().map(|(key, value)| ((*key).to_owned(), value.clone())));
    table.insert("telemetry-address".into(), "off".into());
    let path = folder(cluster, id).join("other.toml");
    std::fs::write(&path, table.to_string()).expect("written");
    path
}

/// Sets `resume-after` on three servers, for their next start.
fn resume_after(cluster: &Cluster, delay: &str) {
    (1..=3).for_each(|id| in_folder(cluster, id, &format!("sed -i '1i resume-after = \"{delay}\"' config.toml")));
}

/// Kills every server, and stops all first so that none sees another die.
fn crash_all(cluster: &mut Cluster) {
    let running = cluster.servers().iter_mut().filter_map(|server| server.is_running().then_some(server));
    running.for_each(|server| server.suspend().expect("stopped"));
    cluster.servers().iter_mut().for_each(|server| server.kill().expect("killed"));
}

fn assert_no_panic(cluster: &mut Cluster) {
    for server in cluster.servers() {
        assert!(!server.log().contains("panicked"), "{}", server.log_tail());
    }
}

#[test]
fn an_old_metadata_directory_catches_up_and_never_wins() {
    let mut cluster = Cluster::start(&options(3)).expect("a healthy cluster");
    server(&mut cluster, 2).terminate(LIMIT).expect("stopped");
    in_folder(&cluster, 2, "cp -a data old");
    start(&mut cluster, &[2]);
    create(&cluster, "first");
    cluster.wait_healthy(LIMIT).expect("whole");

    // The running leader relies on entries that the copy lacks.
    kill(&mut cluster, &[2]);
    in_folder(&cluster, 2, "rm -r data && cp -a old data");
    start(&mut cluster, &[2]);
    until_logged(server(&mut cluster, 2), 0, "its data directory was rolled back");
    cluster.wait_healthy(LIMIT).expect("it catches up");

    // Only server 1 holds the change, and it starts last.
    kill(&mut cluster, &[3]);
    create(&cluster, "second");
    kill(&mut cluster, &[1, 2]);
    in_folder(&cluster, 2, "rm -r data && mv old data");
    let logged = server(&mut cluster, 3).log().len();
    start(&mut cluster, &[2, 3]);
    until_logged(server(&mut cluster, 3), logged, "admin metadata proceed --without 1");
    let (status, healthy) = cluster.admin_json(&["status", "--json"], LIMIT).expect("a status");
    let reasons = status["reasons"].to_string();
    assert!(!healthy && reasons.contains("server 2 does not vote yet") && reasons.contains("--without 1"), "{status}");
    start(&mut cluster, &[1]);
    cluster.wait_healthy(LIMIT).expect("whole again");
    kill(&mut cluster, &[1]);
    assert_volumes(&cluster, &["first", "second"]);
    assert_no_panic(&mut cluster);
}

#[test]
fn a_majority_serves_again_after_a_power_cut_that_one_host_does_not_survive() {
    if !can_mount("a_majority_serves_again_after_a_power_cut_that_one_host_does_not_survive", &[]) {
        return;
    }
    let mut cluster = Cluster::start(&Options { groups: Some(4), ..Options::default() }).expect("a healthy cluster");
    let mount = cluster.mount().expect("mounted");
    let at = cluster.mounted(mount).path().to_path_buf();
    let write = |prefix: &str| {
        let line = format!("cd '{0}' && for n in $(seq 16); do echo $n > {prefix}$n; done && sync . *", at.display());
        shell(&line, LIMIT).expect("written");
    };
    write("before");
    resume_after(&cluster, "2 s");
    crash_all(&mut cluster);
    cluster.mounted(mount).kill().expect("killed");
    for name in ["storage-2", "storage-3", "metadata-2", "metadata-3"] {
        cluster.server(name).expect("ours").start().expect("starts");
    }
    assert_volumes(&cluster, &["main"]);
    until("the dead mount is fenced", LIMIT, || cluster.admin(&["fence", "--volume", "main"])).expect("it is");
    cluster.mounted(mount).restart().expect("mounted again");
    write("after");
    for n in 1..=16 {
        assert_eq!(std::fs::read_to_string(at.join(format!("before{n}"))).expect("read"), format!("{n}\n"));
    }
    cluster.start_all().expect("the host may still return");
    assert_no_panic(&mut cluster);
}

#[test]
fn a_storage_node_exposes_a_metadata_server_that_was_rolled_back_in_place() {
    let mut cluster = Cluster::start(&options(3)).expect("a healthy cluster");
    resume_after(&cluster, "1 s");
    kill(&mut cluster, &[2, 3]);
    // Putting this back keeps the identities of HISTORY and of the logs' directories, as a block snapshot does.
    in_folder(&cluster, 2, "cp -a data old && ln data/HISTORY kept");
    start(&mut cluster, &[2]);
    create(&cluster, "first");
    // The first watermarks that the node stores may be older than the copy.
    let file = cluster.folder().join("cluster/storage-1/data/.watermark");
    for volume in ["second", "third", "fourth"] {
        let before = std::fs::read(&file).ok();
        create(&cluster, volume);
        let stored = || (std::fs::read(&file).ok() != before).then_some(()).context("the watermark is unchanged");
        until("the node stores a newer watermark", LIMIT, stored).expect("it does");
    }
    crash_all(&mut cluster);
    in_folder(&cluster, 2, "find data -type f -delete && rm old/HISTORY && cp -a old/. data && mv kept data/HISTORY");
    cluster.server("storage-1").expect("ours").start().expect("starts");
    start(&mut cluster, &[2, 3]);
    until("status names the witness", LIMIT, || {
        let (status, _) = cluster.admin_json(&["status", "--json"], LIMIT)?;
        anyhow::ensure!(status["reasons"].to_string().contains("storage node 1 has seen changes"), "{status}");
        Ok(())
    })
    .expect("the servers wait");
    start(&mut cluster, &[1]);
    assert_volumes(&cluster, &["first", "second", "third", "fourth"]);
    assert_no_panic(&mut cluster);
}

#[test]
fn with_resume_after_never_two_of_three_need_an_operator_only_after_both_crash() {
    let mut cluster = Cluster::start(&options(3)).expect("a healthy cluster");
    resume_after(&cluster, "never");
    kill(&mut cluster, &[3]);
    create(&cluster, "first");
    kill(&mut cluster, &[1]);
    start(&mut cluster, &[1]);
    create(&cluster, "second");
    until("server 1 has caught up in both shards", LIMIT, || {
        let (status, _) = cluster.admin_json(&["status", "--json"], LIMIT)?;
        anyhow::ensure!(!status["reasons"].to_string().contains("is catching up"), "{status}");
        Ok(())
    })
    .expect("its stop is clean only after that");
    for id in [1, 2] {
        assert!(server(&mut cluster, id).terminate(LIMIT).expect("stopped").success());
    }
    start(&mut cluster, &[1, 2]);
    create(&cluster, "third");

    kill(&mut cluster, &[1, 2]);
    let logged = server(&mut cluster, 1).log().len();
    start(&mut cluster, &[1, 2]);
    until_logged(server(&mut cluster, 1), logged, "admin metadata proceed --without 3");
    until_logged(server(&mut cluster, 1), logged, "It does not resume by itself");
    let refused = cluster.admin(&["metadata", "proceed", "--without", "2"]).expect_err("server 2 is running");
    assert!(format!("{refused:#}").contains("is not lost"), "{refused:#}");
    cluster.admin(&["metadata", "proceed", "--without", "3"]).expect("the servers proceed");
    assert_volumes(&cluster, &["first", "second", "third"]);
    assert_no_panic(&mut cluster);
}

#[test]
fn empty_swapped_or_cloned_metadata_directories_are_refused() {
    let mut cluster = Cluster::start(&options(3)).expect("a healthy cluster");
    let config = folder(&cluster, 2).join("config.toml");
    assert!(refusal(&config).contains("is in use by another Holdfast process"));
    for id in [2, 3] {
        server(&mut cluster, id).terminate(LIMIT).expect("stopped");
    }
    in_folder(&cluster, 2, "cp -a data clone && mkdir empty");
    for (part, remedy) in [(".", "point `data` at"), ("shard-1/table", "replace 2"), ("shard-0/log", "replace 2")] {
        let line = format!(
            "rm -rf mixed && cp -a data mixed && rm -r mixed/{part}/* && cp -a ../metadata-3/data/{part}/* mixed/{part}"
        );
        in_folder(&cluster, 2, &line);
        let said = refusal(&configure(&cluster, 2, &[("data", "mixed".into())]));
        assert!(said.contains(remedy), "{part}: {said}");
    }
    start(&mut cluster, &[3]);

    // The second start is allowed by the configuration, as on Kubernetes during the first day.
    let allowed = toml::Table::from_iter([("how".into(), "form".into()), ("until".into(), i64::MAX.into())]);
    let (missing, empty) = (("data", "missing".into()), ("data", toml::Value::from("empty")));
    for changes in [vec![missing], vec![empty.clone()], vec![empty, ("first-start", allowed.into())]] {
        let said = refusal(&configure(&cluster, 2, &changes));
        assert!(said.contains("mount") && said.contains("admin metadata replace 2"), "{said}");
        in_folder(&cluster, 2, "test ! -e missing && test -z \"$(ls -A empty)\"");
    }
    start(&mut cluster, &[2]);

    let said = refusal(&configure(&cluster, 2, &[("data", "clone".into())]));
    assert!(said.contains("cannot listen"), "{said}");
    let address = free_address().expect("a port");
    let elsewhere = configure(&cluster, 2, &[("data", "clone".into()), ("address", address.into())]);
    let words = [holdfast().expect("built"), "metadata".into(), "--config".into(), elsewhere];
    let words = words.iter().map(|word| word.display().to_string()).collect();
    let mut clone = Process::new("clone", words, &cluster.folder().join("clone.log"), cluster.janitor());
    clone.start().expect("starts");
    until_logged(&clone, 0, "no other process runs under its id");
    // The original still counts.
    cluster.wait_healthy(LIMIT).expect("whole");
    kill(&mut cluster, &[3]);
    create(&cluster, "beside-a-clone");
    clone.kill().expect("killed");
    assert_no_panic(&mut cluster);
}

#[test]
fn a_single_server_restarts_but_refuses_a_partial_restore() {
    let mut cluster = Cluster::start(&options(1)).expect("a healthy cluster");
    kill(&mut cluster, &[1]);
    cluster.server("storage-1").expect("ours").kill().expect("killed");
    in_folder(&cluster, 1, "cp -a data old && chmod -R go+rX data ../storage-1/data");
    cluster.start_all().expect("they restart");
    create(&cluster, "first");
    let mut paths = vec![folder(&cluster, 1).join("data"), cluster.folder().join("cluster/storage-1/data")];
    while let Some(path) = paths.pop() {
        // A server may remove a file meanwhile.
        let mode = std::fs::metadata(&path).map_or(0, |metadata| metadata.permissions().mode());
        assert_eq!(mode & 0o077, 0, "{}", path.display());
        paths.extend(std::fs::read_dir(&path).into_iter().flatten().flatten().map(|entry| entry.path()));
    }

    server(&mut cluster, 1).terminate(LIMIT).expect("stopped");
    in_folder(&cluster, 1, "mv data/shard-0 newest && cp -a old/shard-0 data");
    let said = refusal(&folder(&cluster, 1).join("config.toml"));
    assert!(said.contains("older than the rest") && said.contains("admin metadata restore"), "{said}");
    in_folder(&cluster, 1, "rm -r data/shard-0 && mv newest data/shard-0");
    start(&mut cluster, &[1]);
    assert_volumes(&cluster, &["first"]);
}
