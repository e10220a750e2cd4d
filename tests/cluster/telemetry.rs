//! Every role serves `/healthz`, `/readyz` and `/metrics` at the address in its `ready` line or its configuration.

use holdfast_tests::process::field;
use holdfast_tests::{Cluster, Options, bound, can_mount, metrics, until};
use std::path::Path;
use std::time::Duration;

pub(super) use holdfast_tests::metrics::get;

pub(super) fn value(metrics: &str, name: &str) -> f64 {
    metrics::value(metrics, name).unwrap_or_else(|error| panic!("{error:#}"))
}

pub(super) fn configured(folder: &Path, name: &str) -> String {
    metrics::address(folder, name).expect("written by init")
}

#[test]
fn every_role_serves_health_and_metrics() {
    if !can_mount("every_role_serves_health_and_metrics", &[]) {
        return;
    }
    let mut cluster = Cluster::start(&Options::default()).expect("a healthy cluster");
    let mount = cluster.mount_on("client", "dirsync").expect("mounted");
    let at = cluster.mounted(mount).path().to_path_buf();
    let seen_by_mount = field(cluster.mounted(mount).ready_line(), "telemetry").expect("named").to_owned();
    for n in 0..20 {
        let path = at.join(format!("f{n}"));
        std::fs::write(&path, vec![7; 10_000]).expect("written");
        std::fs::File::open(&path).and_then(|file| file.sync_all()).expect("synced");
    }
    let (metadata, storage) = (configured(cluster.folder(), "metadata-1"), configured(cluster.folder(), "storage-1"));
    for address in [&metadata, &storage, &seen_by_mount] {
        assert!(address.starts_with("127.0.0.1:"), "{address} is not loopback");
        for path in ["/healthz", "/readyz"] {
            let answer = get(address, path).expect("answers");
            assert!(answer.starts_with("HTTP/1.1 200"), "{address}{path}: {answer}");
        }
    }
    let metrics = |address: &str| get(address, "/metrics").expect("answers");
    let of_mount = metrics(&seen_by_mount);
    assert!(value(&of_mount, "holdfast_client_operation_seconds_count{operation=\"create\"}") >= 20.0);
    assert!(value(&of_mount, "holdfast_client_message_seconds_count{peer=\"storage\"}") >= 20.0);
    let of_storage = metrics(&storage);
    assert!(value(&of_storage, "holdfast_storage_changes_total") >= 20.0);
    assert!(value(&of_storage, "holdfast_storage_stage_seconds_count{stage=\"batch\"}") >= 1.0);
    // An election divides the requests among several leaders.
    let of_servers = [1, 2, 3].map(|n| metrics(&configured(cluster.folder(), &format!("metadata-{n}"))));
    let total = |name: &str| of_servers.iter().map(|page| value(page, name)).sum::<f64>();
    assert!(total("holdfast_metadata_request_seconds_count{operation=\"create\"}") >= 20.0);
    assert!(total("holdfast_metadata_stage_seconds_count{stage=\"log\"}") >= 20.0);
    until("the leader's metrics to say that it leads", bound::limit(Duration::from_secs(20)), || {
        let of_leader = metrics(&configured(cluster.folder(), &cluster.leader_of(1)?));
        anyhow::ensure!(value(&of_leader, "holdfast_metadata_leads{shard=\"1\"}") == 1.0, "they do not");
        Ok(())
    })
    .expect("it publishes them at each tick");

    // A lone server is alive, and reports why it is not ready.
    for name in ["metadata-2", "metadata-3"] {
        cluster.server(name).expect("there").kill().expect("killed");
    }
    until("a reason", bound::limit(Duration::from_secs(20)), || {
        let answer = get(&metadata, "/readyz")?;
        anyhow::ensure!(answer.starts_with("HTTP/1.1 503") && answer.contains("has no leader"), "{answer}");
        Ok(())
    })
    .expect("the server reports it");
    assert!(get(&metadata, "/healthz").expect("answers").starts_with("HTTP/1.1 200"));
    cluster.start_all().expect("whole again");
    cluster.mounted(mount).unmount().expect("unmounts");
}

#[test]
fn a_slow_call_is_logged() {
    if !can_mount("a_slow_call_is_logged", &[]) {
        return;
    }
    let mut cluster = Cluster::start(&Options { storage: 1, replicas: 1, ..Options::default() }).expect("healthy");
    let mount = cluster.mount_on("client", "dirsync").expect("mounted");
    let at = cluster.mounted(mount).path().to_path_buf();
    std::fs::write(at.join("first"), b"x").expect("written");
    // With both followers frozen, a create reaches the leader's disk and then waits for them.
    let leader = cluster.leader_of(1).expect("a leader exists");
    let followers: Vec<String> = (1..=3).map(|n| format!("metadata-{n}")).filter(|name| *name != leader).collect();
    for name in &followers {
        cluster.server(name).expect("there").suspend().expect("stands still");
    }
    let writer = std::thread::spawn(move || std::fs::create_dir(at.join("slow")));
    // The mount reports a wait after 2 s, and a call is slow after one.
    let process = cluster.mounted(mount).process();
    let waited = until("the mount to wait", bound::limit(Duration::from_secs(20)), || {
        anyhow::ensure!(process.log().contains("waiting for the cluster"), "{}", process.log_tail());
        Ok(())
    });
    for name in &followers {
        cluster.server(name).expect("there").signal(rustix::process::Signal::CONT).expect("goes on");
    }
    waited.expect("it says so");
    writer.join().expect("no panic").expect("the create completes");
    until("a line in a log", bound::limit(Duration::from_secs(20)), || {
        let log = cluster.mounted(mount).process().log();
        let line = log.lines().find(|line| line.contains("slow call") && line.contains("total_ms=")).map(str::to_owned);
        anyhow::Context::with_context(line, || format!("no line about it in\n{log}"))
    })
    .expect("it is logged");
    cluster.mounted(mount).unmount().expect("unmounts");
}

/// With every request counted as slow, each kind of server logs where its requests spent their time.
#[test]
fn a_slow_request_is_logged_with_its_timings() {
    let name = "telemetry::a_slow_request_is_logged_with_its_timings";
    if !can_mount(name, &[]) {
        return;
    }
    let mut cluster = Cluster::prepare(&Options::default()).expect("prepared");
    let names: Vec<String> = cluster.servers().iter().map(|server| server.name().to_owned()).collect();
    for name in &names {
        let path = cluster.folder().join("cluster").join(name).join("config.toml");
        let mut table: toml::Table = std::fs::read_to_string(&path).expect("read").parse().expect("TOML");
        table.insert("slow-operation".into(), "0 ms".into());
        std::fs::write(&path, toml::to_string(&table).expect("encodes")).expect("written");
    }
    cluster.start_all().expect("healthy");
    let mount = cluster.mount_on("client", "dirsync").expect("mounted");
    let at = cluster.mounted(mount).path().to_path_buf();
    let folder = cluster.folder().to_path_buf();
    // The log lines of one kind of server about one operation.
    let lines = |kind: &str, operation: &str| {
        let logs = names.iter().filter(|name| name.starts_with(kind));
        let texts = logs.filter_map(|name| std::fs::read_to_string(folder.join(format!("{name}.log"))).ok());
        let wanted = format!(" operation=\"{operation}\"");
        let about = |line: &&str| line.contains("slow request") && line.contains(&wanted);
        texts.flat_map(|text| text.lines().filter(about).map(str::to_owned).collect::<Vec<_>>()).collect::<Vec<_>>()
    };
    // The log is rate-limited and every request is slow, so repeat until these lines appear.
    let mut made = 0;
    for (kind, operation, fields) in [
        ("metadata", "create", ["total_ms=", "queue_ms=", "log_ms=", "commit_ms="]),
        ("storage", "write", ["turn_ms=", "queue_ms=", "disk_ms=", "members_ms="]),
    ] {
        // A retry of a completed request touches no disk, so its line has fewer fields.
        let tells = |line: &String, field: &str| {
            let value = line.split(' ').find_map(|word| word.strip_prefix(field));
            value.is_some_and(|value| value.parse::<u64>().is_ok())
        };
        until(&format!("a line about {operation} with {fields:?}"), Duration::from_secs(60), || {
            made += 1;
            let file = std::fs::File::create(at.join(format!("f{made}")))?;
            std::os::unix::fs::FileExt::write_all_at(&file, &[7; 10_000], 0)?;
            file.sync_all()?;
            let logged = lines(kind, operation);
            let whole = logged.iter().any(|line| fields.iter().all(|field| tells(line, field)));
            if whole { Ok(()) } else { anyhow::bail!("not among {logged:?}") }
        })
        .expect("it is logged");
    }
    cluster.mounted(mount).unmount().expect("unmounts");
}

/// An orchestrator stops the next node as soon as the last one is ready.
#[test]
fn a_storage_node_is_ready_once_it_has_caught_up_or_cannot() {
    if !can_mount("a_storage_node_is_ready_once_it_has_caught_up_or_cannot", &[]) {
        return;
    }
    let limit = bound::limit(Duration::from_secs(60));
    let mut cluster = Cluster::prepare(&Options { metadata: 1, groups: Some(8), ..Options::default() }).expect("made");
    for node in ["storage-2", "storage-3"] {
        let path = cluster.folder().join("cluster").join(node).join("config.toml");
        let mut config: toml::Table = std::fs::read_to_string(&path).expect("read").parse().expect("TOML");
        config["rebuild"]["rate"] = "2 MiB".into();
        std::fs::write(path, config.to_string()).expect("written");
    }
    cluster.start_all().expect("healthy");
    let first = configured(cluster.folder(), "storage-1");
    let says = |words: &str| {
        until(words, limit, || {
            let answer = get(&first, "/readyz")?;
            anyhow::ensure!(answer.contains(words), "{answer}");
            Ok(())
        })
        .unwrap();
    };
    let mount = cluster.mount().expect("mounted");
    cluster.server("storage-1").expect("there").terminate(limit).expect("stopped");
    for n in 0..24 {
        std::fs::write(cluster.mounted(mount).path().join(n.to_string()), vec![7; 1 << 20]).expect("written");
    }
    cluster.mounted(mount).unmount().expect("unmounted");
    cluster.restart("storage-1").expect("started");
    says("catching up");
    says("HTTP/1.1 200");
    let status = cluster.status().expect("a status");
    assert!(!status["findings"].to_string().contains("groups_degraded"), "{status}");

    // The first node of a cold start must not wait for the others.
    for node in ["storage-1", "storage-2", "storage-3"] {
        cluster.server(node).expect("there").terminate(limit).expect("stopped");
    }
    cluster.restart("storage-1").expect("started");
    says("HTTP/1.1 200");
}
