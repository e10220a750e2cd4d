//! Each failure shows in status, in a metric, in an alert of a real Prometheus, in an event and in the log within 20 s,
//! and clears after the repair. Several failures share each cluster.

use anyhow::{Context, Result, ensure};
use holdfast_tests::cluster::free_address;
use holdfast_tests::command::{holdfast, quote, repository, shell};
use holdfast_tests::process::Process;
use holdfast_tests::prometheus::Prometheus;
use holdfast_tests::{Cluster, Options, bound, can_inject_faults, can_mount, until};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const WITHIN: Duration = Duration::from_secs(20);
const LIMIT: Duration = Duration::from_secs(60);
const DISK_BYTES: u64 = 512 << 20;
/// The findings that last until their server restarts. Each is a single event.
const UNTIL_RESTART: [&str; 2] = ["metadata_server_halted", "setting_ignored"];

/// A finding's code and subject.
type Named<'a> = (&'a str, &'a str);

/// A cluster with a mount, watched by Prometheus.
struct Watched {
    prometheus: Prometheus,
    cluster: Cluster,
    at: PathBuf,
}

fn entries(list: &Value) -> impl DoubleEndedIterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn find<'a>(list: &'a Value, (code, subject): Named<'_>) -> Option<&'a Value> {
    entries(list).rfind(|entry| entry["code"] == code && entry["subject"] == subject)
}

/// The phase of a finding's last event.
fn last_phase((code, _): Named<'_>, is_on: bool) -> &'static str {
    match is_on {
        _ if UNTIL_RESTART.contains(&code) => "once",
        true => "started",
        false => "ended",
    }
}

fn write(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let mut file = std::fs::File::create(path)?;
    file.write_all(bytes).and_then(|()| file.sync_all())
}

impl Watched {
    /// `limit` is set before the mount starts, because a running mount learns of a limit only later.
    fn start(options: &Options, limit: &str) -> Result<Self> {
        let mut cluster = Cluster::start(&Options { groups: Some(8), ..options.clone() })?;
        cluster.admin(&["volume", "limit", "main", "--bytes", limit])?;
        let mount = cluster.mount()?;
        let at = cluster.mounted(mount).path().to_path_buf();
        Ok(Self { prometheus: Prometheus::start(&mut cluster)?, cluster, at })
    }

    fn json(&self, words: &[&str]) -> Result<Value> {
        Ok(self.cluster.admin_json(&[words, &["--json"]].concat(), LIMIT)?.0)
    }

    /// Whether Prometheus has the finding as a metric, and as a firing alert.
    fn in_prometheus(&self, (code, subject): Named<'_>) -> Result<[bool; 2]> {
        let has = |metric: &str, more: &str| -> Result<bool> {
            let series = self.prometheus.query(&format!("{metric}{{code=\"{code}\"{more}}}"))?;
            Ok(series.iter().any(|one| one["metric"].get("subject").is_none_or(|found| found == subject)))
        };
        Ok([has("holdfast_cluster_finding_start_time_seconds", "")?, has("ALERTS", ",alertstate=\"firing\"")?])
    }

    /// Waits until all four show the `started` findings, and none shows the `ended` ones. Returns the status.
    fn expect(&self, state: &str, started: &[Named<'_>], ended: &[Named<'_>]) -> Result<Value> {
        let begun = Instant::now();
        let all = || started.iter().map(|named| (*named, true)).chain(ended.iter().map(|named| (*named, false)));
        // Prometheus is asked first, because that starts no process.
        let status = until(&format!("{started:?} to start and {ended:?} to end"), bound::limit(WITHIN), || {
            for (named, is_on) in all() {
                let found = self.in_prometheus(named)?;
                ensure!(found == [is_on; 2], "metric and alert of {named:?}: {found:?}");
            }
            let (status, events) = (self.cluster.status()?, self.json(&["events"])?);
            ensure!(status["state"] == state && status["healthy"] == (state == "healthy"), "not {state}: {status}");
            for (named, is_on) in all() {
                ensure!(find(&status["findings"], named).is_some() == is_on, "{named:?}: {status}");
                let phase = find(&events, named).map(|event| &event["phase"]);
                ensure!(phase == Some(&json!(last_phase(named, is_on))), "{named:?}: {events}");
            }
            Ok(status)
        });
        let status =
            status.with_context(|| self.cluster.admin(&["status"]).unwrap_or_else(|error| error.to_string()))?;
        bound::check(&format!("showing {started:?} and clearing {ended:?}"), begun.elapsed(), WITHIN);
        for named in started {
            let finding = find(&status["findings"], *named).context("found above")?;
            ensure!(["since", "effect", "action"].iter().all(|key| finding[key].is_string()), "{finding}");
            ensure!(self.logged(named.0, last_phase(*named, true)) > 0, "{named:?} is not in the log");
        }
        Ok(status)
    }

    /// The number of lines about an event in the metadata servers' logs.
    fn logged(&self, code: &str, phase: &str) -> usize {
        let log =
            |id| std::fs::read_to_string(self.cluster.folder().join(format!("metadata-{id}.log"))).unwrap_or_default();
        (1..=3).map(|id| log(id).matches(&format!("event=\"{code}\" phase=\"{phase}\"")).count()).sum()
    }

    fn kill(&mut self, name: &str) -> Result<()> {
        self.cluster.server(name)?.kill()
    }
}

fn lose_servers(watched: &mut Watched) -> Result<()> {
    let groups = |state| format!("max(holdfast_cluster_groups{{state=\"{state}\"}})");
    let (node, other, degraded) =
        (("node_down", "storage node 3"), ("node_down", "storage node 2"), ("groups_degraded", "cluster"));
    watched.kill("storage-3")?;
    let before = watched.expect("degraded", &[node, degraded], &[])?;
    ensure!(watched.prometheus.value(&groups("degraded"))? == Some(8.0) && before["groups"]["map"] == "dddddddd");

    let leader = watched.cluster.leader()?;
    let subject = leader.replace('-', " server ");
    let (server, spare) = (("metadata_server_down", subject.as_str()), ("no_spare_metadata_server", "cluster"));
    let blocked = ("groups_blocked", "cluster");
    watched.kill(&leader)?;
    watched.kill("storage-2")?;
    let after = watched.expect("unavailable", &[node, other, blocked, server, spare], &[])?;
    let since = |status: &Value| find(&status["findings"], node).map(|finding| finding["since"].clone());
    ensure!(since(&before) == since(&after), "the new leader forgot the start: {before} {after}");
    ensure!(watched.logged("node_down", "started") == 2, "each failure is one line");
    ensure!(watched.prometheus.value(&groups("blocked"))? == Some(8.0));
    ensure!(watched.prometheus.value("max(holdfast_cluster_nodes{state=\"silent\"})")? == Some(2.0));

    let (second, quorum) = (watched.cluster.leader()?, ("no_quorum", "cluster"));
    watched.kill(&second)?;
    let blind = watched.expect("unavailable", &[quorum], &[])?;
    ensure!(blind["groups"]["total"].is_null() && blind["sessions"].is_null(), "unknown is not 0: {blind}");
    ensure!(watched.prometheus.value(&groups("blocked"))?.is_none(), "a stale value is exported");

    watched.cluster.start_all()?;
    watched.expect("healthy", &[], &[quorum, node, other, degraded, blocked, server, spare])?;
    Ok(())
}

/// Fills two volumes, one of which has a name that needs escaping everywhere.
fn fill_volumes(watched: &mut Watched) -> Result<()> {
    let name = "a\"b\\{c} $d";
    watched.json(&["volume", "create", name, "--bytes", "4KiB", "--inodes", "1"])?;
    write(&watched.at.join("large"), &vec![1; 9 << 20 | 1 << 19])?;
    let nearly = ("volume_nearly_full", "volume main");
    watched.expect("healthy", &[nearly], &[])?;
    let labels = watched.prometheus.query("holdfast_cluster_volume_limit_bytes == 4096")?;
    ensure!(labels.len() == 1 && labels[0]["metric"]["volume"] == name.replace('\\', r"\\"), "{labels:?}");
    let error = shell(&format!("dd if=/dev/zero bs=64k count=99 conv=fsync of={}/more", quote(&watched.at)), LIMIT);
    ensure!(format!("{error:?}").contains("quota"), "{error:?}");
    let full = ("volume_full", "volume main");
    watched.expect("healthy", &[full], &[])?;
    let info = watched.json(&["volume", "info", "main"])?;
    ensure!(info["bytes_used"] == 10 << 20 && info["inodes_used"] == 3 && info["mounts"][0]["id"].is_u64(), "{info}");
    ensure!(entries(&info["findings"]).map(|finding| &finding["code"]).eq([&json!("volume_full")]), "{info}");
    ensure!(watched.cluster.admin(&["volume", "list", "--usage"])?.contains("10.0 MiB of 10.0 MiB (100 %)"));
    // One panel has data only while a volume has a limit, and a rate needs two scrapes.
    until("data in every panel", bound::limit(WITHIN), || check_dashboard(watched))?;
    watched.json(&["volume", "limit", "main", "--bytes", "none"])?;
    ensure!(watched.json(&["volume", "delete", name])?["deleted"] == true);
    Ok(())
}

/// Every panel's queries are valid, and have data.
fn check_dashboard(watched: &Watched) -> Result<()> {
    let dashboard: Value =
        serde_json::from_slice(&std::fs::read(repository().join("deploy/monitoring/dashboard.json"))?)?;
    let targets: Vec<&Value> = entries(&dashboard["panels"]).flat_map(|panel| entries(&panel["targets"])).collect();
    ensure!(targets.len() > 10);
    for target in targets {
        let expression = target["expr"].as_str().context("a query")?;
        let expression = expression.replace("$job", "holdfast").replace("$__rate_interval", "1m");
        ensure!(!watched.prometheus.query(&expression)?.is_empty(), "no data for {expression}");
    }
    Ok(())
}

#[test]
fn lost_servers_and_full_volumes_are_reported_everywhere() {
    if !can_mount("lost_servers_and_full_volumes_are_reported_everywhere", &["prometheus"]) {
        return;
    }
    let mut watched = Watched::start(&Options::default(), "10MiB").expect("a healthy cluster");
    let (program, file) = (holdfast().expect("built"), watched.cluster.file());
    let followed = watched.cluster.folder().join("events.json");
    let line =
        format!("exec {} admin --cluster {} events --follow --json >{}", quote(program), quote(file), quote(&followed));
    let log = watched.cluster.folder().join("follow.log");
    let mut follower = Process::new("follow", vec!["sh".into(), "-c".into(), line], &log, watched.cluster.janitor());
    follower.start().expect("started");
    watched.json(&["volume", "create", "one", "--inodes", "1", "--snapshots", "daily=1"]).expect("created");
    fill_volumes(&mut watched).expect("volumes");
    lose_servers(&mut watched).expect("servers");
    let volumes = [("volume_nearly_full", "volume main"), ("volume_full", "volume main")];
    watched.expect("healthy", &[], &volumes).expect("the limit was lifted");

    assert_eq!(watched.json(&["fence", "--volume", "main"]).expect("fenced")[0]["fenced"], true);
    let events = until("`--follow` to print each event once", bound::limit(WITHIN), || {
        let key = |event: &Value| ["time", "code", "subject", "phase"].map(|key| event[key].to_string());
        let (events, lines) = (watched.json(&["events"])?, std::fs::read_to_string(&followed)?);
        let printed: Vec<Value> = lines.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
        let times = |list: &[Value], event: &Value| list.iter().filter(|other| key(other) == key(event)).count();
        let listed = events.as_array().context("a list")?;
        ensure!(listed.iter().all(|event| times(&printed, event) == times(listed, event)), "{events}\n{lines}");
        ensure!(listed.iter().any(|event| event["code"] == "session_fenced"), "{events}");
        Ok(events)
    });
    let events = events.expect("followed");
    let changes: Vec<&Value> =
        entries(&events).filter(|event| event["actor"] == "admin-1").map(|event| &event["code"]).collect();
    let wanted =
        ["volume_limited", "volume_created", "volume_created", "volume_limited", "volume_deleted", "session_fenced"];
    assert_eq!(changes, wanted, "{events}");
    assert_eq!(watched.logged("volume_deleted", "once"), 1);
}

/// Overwrites the first byte of a block in a node's extent files.
fn damage(watched: &Watched, node: u32, marker: &str) -> Result<()> {
    let folder = quote(watched.cluster.folder().join(format!("cluster/storage-{node}")));
    let line = format!(
        "cd {folder} && grep -Hoba -m1 {marker} */extent-* | head -n 1 | {{ IFS=: read -r file at _ && \
         printf x | dd of=$file bs=1 seek=$at conv=notrunc,fsync; }}"
    );
    shell(&line, LIMIT).map(drop)
}

fn break_disks(watched: &mut Watched) -> Result<()> {
    let mut content = vec![b'\n'; 1 << 20];
    content[..4].copy_from_slice(b"lost");
    content[8192..8196].copy_from_slice(b"kept");
    write(&watched.at.join("rotten"), &content)?;
    damage(watched, 1, "^kept")?;
    (1..=3).try_for_each(|node| damage(watched, node, "^lost"))?;
    let damaged = ("blocks_damaged", "disk 1 of storage node 1");
    watched.json(&["scrub", "--now"])?;
    watched.expect("degraded", &[damaged], &[])?;
    // The node may report the repair one heartbeat after the damage.
    until("the event of the repair", bound::limit(WITHIN), || {
        let events = watched.json(&["events"])?;
        ensure!(find(&events, ("blocks_repaired", "storage node 1")).is_some(), "{events}");
        Ok(())
    })?;
    std::fs::remove_file(watched.at.join("rotten"))?;

    let slow = ("disk_slow", "disk 1 of storage node 2");
    watched.cluster.fail("storage-2", "[connection]\ndelay = \"100 ms\"\n")?;
    watched.expect("degraded", &[slow], &[damaged])?;
    watched.cluster.fail("storage-2", "")?;
    // The disk is on probation first.
    watched.cluster.wait_healthy(LIMIT)?;

    let (failed, empty) = (("disk_failed", "disk 1 of storage node 3"), ("disk_empty", "disk 1 of storage node 3"));
    let data = watched.cluster.folder().join("cluster/storage-3/data");
    std::fs::rename(&data, data.with_file_name("unmounted"))?;
    watched.expect("degraded", &[failed], &[slow])?;
    std::fs::create_dir(&data)?;
    ensure!(watched.cluster.restart("storage-3").is_err(), "it started on an empty directory");
    let status = watched.expect("degraded", &[empty], &[failed])?;
    ensure!(status["reasons"].to_string().contains("about its disk first"), "{status}");
    std::fs::rename(data.with_file_name("unmounted"), &data)?;
    watched.cluster.restart("storage-3")?;
    ensure!(watched.json(&["storage", "wait"])?["storage"][2]["in_sync_of"] == 8);
    Ok(())
}

fn fill_pool(watched: &mut Watched) -> Result<()> {
    let (nearly, full) = (("pool_nearly_full", "cluster"), ("pool_full", "cluster"));
    // Another program takes most of one disk, so that few writes fill it.
    let filler = watched.cluster.folder().join("cluster/storage-1/filler");
    let available = watched.cluster.status()?["pool"]["available"].as_u64().context("the pool's space")?;
    shell(&format!("fallocate -l {} {}", available - (16 << 20), quote(&filler)), LIMIT)?;
    watched.expect("healthy", &[nearly], &[("disk_empty", "disk 1 of storage node 3")])?;
    let error = (0..1000).find_map(|number| write(&watched.at.join(format!("f{number}")), &vec![1; 1 << 20]).err());
    ensure!(error.as_ref().map(std::io::Error::kind) == Some(ErrorKind::StorageFull), "{error:?}");
    watched.expect("unavailable", &[full], &[])?;
    std::fs::remove_file(filler)?;
    watched.expect("healthy", &[], &[nearly, full]).map(drop)
}

#[test]
fn bad_disks_and_a_full_pool_are_reported_everywhere() {
    if can_inject_faults("bad_disks_and_a_full_pool_are_reported_everywhere", &["prometheus", "losetup", "mkfs.ext4"]) {
        let small_disks = Some(((1..=3).map(|id| format!("storage-{id}")).collect(), DISK_BYTES));
        let options = Options { metadata: 1, faults: true, small_disks, ..Options::default() };
        let mut watched = Watched::start(&options, "none").expect("a healthy cluster");
        watched.expect("healthy", &[], &[]).expect("a single metadata server is only a notice");
        break_disks(&mut watched).expect("disks");
        fill_pool(&mut watched).expect("the pool");
    }
}

/// Another program fills the disks of two metadata servers.
fn fill_metadata_disks(watched: &Watched) -> Result<()> {
    let filler = |id| watched.cluster.folder().join(format!("cluster/metadata-{id}/filler"));
    for id in [1, 2] {
        let space = rustix::fs::statvfs(filler(id).with_file_name("data"))?;
        shell(&format!("fallocate -l {} {}", space.f_bavail * space.f_frsize - (100 << 20), quote(filler(id))), LIMIT)?;
    }
    watched.expect("unavailable", &SHORT_OF_SPACE, &[])?;
    Ok([1, 2].into_iter().try_for_each(|id| std::fs::remove_file(filler(id)))?)
}

const SHORT_OF_SPACE: [Named<'static>; 3] = [
    ("metadata_disk_low", "metadata server 1"),
    ("metadata_disk_low", "metadata server 2"),
    ("metadata_full", "cluster"),
];
const COPY_REFUSED: Named<'static> = ("node_refused", "storage node 1");

/// A service manager keeps starting a copy of node 1's directory at another address.
fn run_a_copy(watched: &mut Watched) -> Result<()> {
    let folder = watched.cluster.folder().to_path_buf();
    watched.cluster.server("storage-1")?.suspend()?;
    shell(&format!("cd {} && cp -a --sparse=always cluster/storage-1 copy", quote(&folder)), LIMIT)?;
    watched.cluster.server("storage-1")?.signal(Signal::CONT)?;
    watched.cluster.wait_healthy(LIMIT)?;
    let config = folder.join("copy/config.toml");
    configure(&config, "address", free_address()?)?;
    configure(&config, "telemetry-address", "off")?;
    let line = format!("while sleep 0.5; do {} storage --config {}; done", quote(holdfast()?), quote(&config));
    let words = vec!["sh".into(), "-c".into(), line];
    let mut copy = Process::new("copy", words, &folder.join("copy.log"), watched.cluster.janitor());
    copy.start()?;
    watched.expect("degraded", &[COPY_REFUSED], &SHORT_OF_SPACE)?;
    copy.kill()
}

fn configure(path: &Path, key: &str, value: impl Into<toml::Value>) -> Result<()> {
    let mut table: toml::Table = std::fs::read_to_string(path)?.parse()?;
    table.insert(key.into(), value.into());
    Ok(write(path, table.to_string().as_bytes())?)
}

/// All servers crash and return a few at a time. One returns with an edited setting, and then loses its disk.
fn crash_and_halt(watched: &mut Watched) -> Result<()> {
    let (waiting, recovery) =
        (("metadata_server_waiting", "metadata server 2"), ("groups_need_recovery", "unconfirmed groups"));
    let (setting, halted) = (("setting_ignored", "metadata server 1"), ("metadata_server_halted", "metadata server 1"));
    let config = watched.cluster.folder().join("cluster/metadata-1/config.toml");
    watched.cluster.servers().iter().try_for_each(Process::suspend)?;
    watched.cluster.servers().iter_mut().try_for_each(Process::kill)?;
    configure(&config, "groups", 16)?;
    ["metadata-1", "metadata-2"].into_iter().try_for_each(|name| watched.cluster.restart(name))?;
    watched.expect("unavailable", &[waiting], &[])?;
    ["metadata-3", "storage-2"].into_iter().try_for_each(|name| watched.cluster.restart(name))?;
    watched.expect("unavailable", &[recovery, setting], &[waiting, COPY_REFUSED])?;
    watched.cluster.start_all()?;

    configure(&config, "groups", 8)?;
    watched.cluster.shut_down_disk_of("metadata-1")?;
    // The server halts at its next write. If it leads, the command sends its request a second time.
    watched.json(&["volume", "limit", "main", "--inodes", "1000"])?;
    watched.expect("degraded", &[halted], &[])?;
    watched.kill("metadata-1")?;
    watched.cluster.restore_power_of("metadata-1")?;
    watched.expect("healthy", &[], &[recovery, setting, halted])?;
    let events = watched.json(&["events"])?;
    ensure!(find(&events, halted).is_some_and(|event| event["sequence"].is_u64()), "not replicated: {events}");
    Ok(())
}

#[test]
fn metadata_faults_a_copied_node_and_a_crash_are_reported_everywhere() {
    let name = "metadata_faults_a_copied_node_and_a_crash_are_reported_everywhere";
    if can_mount(name, &["prometheus", "losetup", "mkfs.ext4"]) {
        let small_disks = Some((vec!["metadata-1".into(), "metadata-2".into()], DISK_BYTES));
        let mut watched = Watched::start(&Options { small_disks, ..Options::default() }, "none").expect("healthy");
        write(&watched.at.join("file"), b"data").expect("written");
        fill_metadata_disks(&watched).expect("metadata disks");
        run_a_copy(&mut watched).expect("a copy");
        crash_and_halt(&mut watched).expect("a crash");
    }
}
