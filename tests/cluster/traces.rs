//! One trace runs from a FUSE request to every disk, and a slow call names its cause even without traces.

mod collector;

use anyhow::{Context, Result, ensure};
use collector::{Collector, HEADER, Received, text};
use holdfast_tests::mount::Wanted;
use holdfast_tests::process::Process;
use holdfast_tests::{Cluster, Options, bound, can_inject_faults, can_mount, until};
use std::collections::BTreeSet;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_secs(30);

/// Sets `NAME=VALUE` pairs. `~` stands for the exporter's prefix.
fn set(process: &mut Process, pairs: &str) {
    process.set_variable("OTEL_EXPORTER_OTLP_HEADERS", &format!("{}={}", HEADER.0, HEADER.1));
    for (name, value) in pairs.split(' ').filter_map(|pair| pair.split_once('=')) {
        process.set_variable(&name.replace('~', "OTEL_EXPORTER_OTLP_"), value);
    }
}

/// Mounts with these variables, runs `work`, unmounts, and returns the mount's log.
fn with_mount(cluster: &mut Cluster, options: &str, variables: &str, work: impl FnOnce(&Path)) -> String {
    let mount = cluster.prepare_mount_of(&Wanted { options, ..Wanted::default() }).expect("prepared");
    let mount = cluster.mounted(mount);
    set(mount.process(), variables);
    mount.restart().expect("mounted");
    work(mount.path());
    mount.unmount().expect("unmounts");
    mount.process().log()
}

fn write_durably(path: PathBuf) -> std::io::Result<()> {
    let mut file = std::fs::File::create(path)?;
    file.write_all(&[7; 10_000])?;
    file.sync_all()
}

/// Each span of `service`'s traces as its path from the root: `fuse.fsync > rpc.write > storage.write@storage-1`.
fn paths(spans: &[Received], service: &str) -> Vec<BTreeSet<String>> {
    fn below(spans: &[Received], at: &Received, above: &str, found: &mut BTreeSet<String>) {
        let server = text(&at.span.attributes, "holdfast.server").map_or(String::new(), |server| format!("@{server}"));
        let path = format!("{above}{}{server}", at.span.name);
        assert!(at.span.start_time_unix_nano <= at.span.end_time_unix_nano, "{path}");
        for child in spans.iter().filter(|child| child.span.parent_span_id == at.span.span_id) {
            assert_eq!(child.span.trace_id, at.span.trace_id);
            assert!(child.span.start_time_unix_nano + 1_000_000_000 > at.span.start_time_unix_nano, "{path}");
            below(spans, child, &format!("{path} > "), found);
        }
        found.insert(path);
    }
    let roots = spans.iter().filter(|root| root.service == service && root.span.parent_span_id.is_empty());
    roots
        .map(|root| {
            let mut found = BTreeSet::new();
            below(spans, root, "", &mut found);
            found
        })
        .collect()
}

/// Waits for a trace of `service` in which, below `start`, all three servers of a role have synced their disks.
fn reaches_every_disk(collector: &Collector, service: &str, start: &str, role: &str) {
    until(&format!("a trace from {start} to every {role} disk"), LIMIT, || {
        let traces = paths(&collector.spans(), service);
        let synced = |trace: &BTreeSet<String>, id: u32| {
            trace.iter().any(|path| path.starts_with(start) && path.ends_with(&format!("@{role}-{id} > disk_sync")))
        };
        ensure!(traces.iter().any(|trace| (1..=3).all(|id| synced(trace, id))), "{traces:#?}");
        Ok(())
    })
    .expect("it arrives");
}

#[test]
fn a_trace_runs_from_the_fuse_request_to_every_disk() {
    if !can_mount("traces::a_trace_runs_from_the_fuse_request_to_every_disk", &[]) {
        return;
    }
    let collector = Collector::start();
    let (http, grpc) =
        (format!("~ENDPOINT=http://{}", collector.http), format!("~ENDPOINT=http://{} ~PROTOCOL=grpc", collector.grpc));
    let mut cluster = Cluster::prepare(&Options { groups: Some(2), ..Options::default() }).expect("prepared");
    for server in cluster.servers() {
        let exporter = if server.name().starts_with("metadata") { &grpc } else { &http };
        set(server, &format!("{exporter} OTEL_BSP_SCHEDULE_DELAY=100"));
    }
    cluster.start_all().expect("healthy");
    cluster.wait_at_rest(LIMIT).expect("every replica is in sync");

    // A mount without the variables starts no trace, and so neither do the servers.
    with_mount(&mut cluster, "", "", |at| write_durably(at.join("untraced")).expect("written"));

    // With this delay, a mount exports only when it exits.
    let at_exit = "OTEL_BSP_SCHEDULE_DELAY=600000";
    let folder = cluster.folder().to_path_buf();
    let tls =
        format!("~CERTIFICATE={0}/cert.pem ~CLIENT_CERTIFICATE={0}/cert.pem ~CLIENT_KEY={0}/key.pem", folder.display());
    let secure = format!("~ENDPOINT=https://{} {tls} {at_exit}", collector.behind_tls(collector.http, &folder));
    with_mount(&mut cluster, "dirsync,writeback_delay=1m", &secure, |at| {
        // The servers may have exported their part of this mount's first requests.
        assert!(collector.spans().iter().all(|one| one.service != "holdfast-mount"));
        for n in 0..3 {
            std::fs::create_dir(at.join(format!("d{n}"))).expect("made");
            write_durably(at.join(format!("f{n}"))).expect("written");
        }
    });
    reaches_every_disk(&collector, "holdfast-mount", "fuse.make_directory > rpc.create > metadata.create@", "metadata");
    reaches_every_disk(&collector, "holdfast-mount", "fuse.fsync > rpc.write > storage.write@", "storage");
    let spans = collector.spans();
    let of_mount = spans.iter().filter(|one| one.service == "holdfast-mount");
    let traces: BTreeSet<_> = of_mount.map(|one| &one.span.trace_id).collect();
    let others = spans.iter().filter(|one| !traces.contains(&one.span.trace_id)).map(|one| &one.span.name);
    assert_eq!(Vec::from_iter(others), Vec::<&String>::new(), "only this mount starts traces");

    // The only mount of a volume commits a create after it has returned. The commit is still part of a request's trace.
    with_mount(&mut cluster, "", &format!("{http} OTEL_SERVICE_NAME=alone"), |at| {
        (0..10).for_each(|n| write_durably(at.join(format!("e{n}"))).expect("written"));
    });
    reaches_every_disk(&collector, "alone", "fuse.create > rpc.early > ", "metadata");

    // One request in ten is sampled.
    let secure = format!("~ENDPOINT=https://{} ~PROTOCOL=grpc {tls}", collector.behind_tls(collector.grpc, &folder));
    let sampler = "OTEL_TRACES_SAMPLER=parentbased_traceidratio OTEL_TRACES_SAMPLER_ARG=0.1 OTEL_SERVICE_NAME=tenth";
    with_mount(&mut cluster, "", &format!("{secure} {sampler} {at_exit}"), |at| {
        (0..1000).for_each(|_| drop(std::fs::File::open(at.join("f0")).expect("opens")));
    });
    let sampled = paths(&collector.spans(), "tenth").iter().filter(|trace| trace.contains("fuse.open")).count();
    assert!((45..=165).contains(&sampled), "{sampled} of 1000, which is six standard deviations from 100");

    // A collector that accepts connections and never answers, for longer than the test waits.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let dead = format!("~ENDPOINT=http://{} OTEL_BSP_SCHEDULE_DELAY=10", silent.local_addr().expect("bound"));
    let begun = Instant::now();
    with_mount(&mut cluster, "", &format!("{dead} ~TIMEOUT=600000 OTEL_BSP_MAX_QUEUE_SIZE=8"), |at| {
        (0..20).for_each(|n| write_durably(at.join(format!("g{n}"))).expect("written"));
    });
    // Even with its slack, this bound is below the exporter's timeout.
    bound::check("a mount's life beside a silent collector", begun.elapsed(), LIMIT);

    // A wrong setting and a collector that does not speak the protocol are logged.
    let log = with_mount(&mut cluster, "", &format!("{http} OTEL_TRACES_SAMPLER=1%"), |_| {});
    assert!(log.contains("tracing is off") && log.contains("OTEL_TRACES_SAMPLER=\"1%\""), "{log}");
    let log = with_mount(&mut cluster, "", &format!("~ENDPOINT=http://{}", collector.grpc), |at| {
        write_durably(at.join("h")).expect("written");
    });
    assert!(log.contains("cannot export traces"), "{log}");
}

#[test]
fn a_slow_call_names_the_server_and_stage_that_caused_it() {
    if !can_inject_faults("traces::a_slow_call_names_the_server_and_stage_that_caused_it", &[]) {
        return;
    }
    let mut cluster =
        Cluster::start(&Options { groups: Some(1), faults: true, ..Options::default() }).expect("healthy");
    let mount = cluster.mount_on("client", "dirsync,slow_operation=200ms").expect("mounted");
    let (at, mut made) = (cluster.mounted(mount).path().to_path_buf(), 0);
    // Slows the syncs of `servers` until a new `operation` is blamed on one of them.
    let mut blames = |cluster: &mut Cluster, servers: &[String], operation: &str, stage: &str| -> Result<()> {
        let before = cluster.mounted(mount).process().log().len();
        servers.iter().try_for_each(|server| cluster.fail(server, "[disk]\nsync-delay = \"300 ms\""))?;
        until(&format!("a slow {operation} that names {servers:?}"), LIMIT, || {
            made += 1;
            let path = at.join(made.to_string());
            if operation == "fsync" { write_durably(path) } else { std::fs::create_dir(path) }?;
            let log = cluster.mounted(mount).process().log().split_off(before);
            let line = |server: &str| format!("slow call operation=\"{operation}\" server={server} stage={stage} ");
            servers.iter().find(|server| log.contains(&line(server))).map(drop).context(log)
        })?;
        servers.iter().try_for_each(|server| cluster.fail(server, ""))
    };
    // At least one of two nodes is not the primary.
    for node in ["storage-1", "storage-2"] {
        blames(&mut cluster, &[node.into()], "fsync", "disk").expect("the node is named");
    }
    let leader = cluster.leader_of(1).expect("a leader exists");
    let followers: Vec<String> = (1..=3).map(|n| format!("metadata-{n}")).filter(|name| *name != leader).collect();
    blames(&mut cluster, &followers, "create", "log").expect("a follower is named");
    // Slow followers may have caused an election.
    let leader = cluster.leader_of(1).expect("a leader exists");
    blames(&mut cluster, &[leader], "create", "log").expect("the leader is named");
    cluster.mounted(mount).unmount().expect("unmounts");
}
