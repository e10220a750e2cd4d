//! A mount on a storage host reads that host's replicas, and stays correct when the node dies and returns.

use anyhow::{Context, Result};
use holdfast_tests::command::must;
use holdfast_tests::process::field;
use holdfast_tests::{Cluster, Options, can_mount, metrics};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
const HOST: &str = "storage-1";
/// One chunk in each group, so that every node is the primary of some.
const GROUPS: u32 = 8;
const CHUNK: u64 = 4 << 20;
const BLOCK: usize = 4096;

fn write(file: &File, letter: u8) -> Result<()> {
    (0..GROUPS).try_for_each(|chunk| file.write_all_at(&[letter; BLOCK], u64::from(chunk) * CHUNK))?;
    Ok(file.sync_all()?)
}

fn expect(file: &File, letter: u8) -> Result<()> {
    for chunk in 0..GROUPS {
        let mut bytes = [0; BLOCK];
        file.read_exact_at(&mut bytes, u64::from(chunk) * CHUNK)?;
        assert!(bytes == [letter; BLOCK], "chunk {chunk} has {} after {letter} was written", bytes[0]);
    }
    Ok(())
}

/// A metric of a process that serves its telemetry on a host's loopback address.
fn metric(cluster: &Cluster, host: &str, address: &str, name: &str) -> Result<f64> {
    let words = cluster.network().context("no hosts")?.on(host)?;
    let port = address.rsplit_once(':').context("no port")?.1;
    let script = format!(
        r"exec 3<>/dev/tcp/127.0.0.1/{port}; printf 'GET /metrics HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n' >&3; cat <&3"
    );
    metrics::value(&must(Command::new(&words[0]).args(&words[1..]).args(["bash", "-c", &script]), LIMIT)?, name)
}

#[test]
fn a_mount_reads_its_hosts_replicas_and_outlives_their_node() -> Result<()> {
    if !can_mount("local_reads::a_mount_reads_its_hosts_replicas_and_outlives_their_node", &["ip", "nsenter", "bash"]) {
        return Ok(());
    }
    let mut cluster =
        Cluster::start(&Options { metadata: 1, groups: Some(GROUPS), namespaces: true, ..Options::default() })?;
    let (far, near) = (cluster.mount_on("client", "")?, cluster.mount_on(HOST, "")?);
    let written = File::create(cluster.mounted(far).path().join("file"))?;
    write(&written, b'a')?;
    let read = File::open(cluster.mounted(near).path().join("file"))?;
    let mount = field(cluster.mounted(near).ready_line(), "telemetry").context("no telemetry")?.to_owned();
    let sent = |cluster: &Cluster, replica: &str| {
        metric(
            cluster,
            HOST,
            &mount,
            &format!(r#"holdfast_client_storage_reads_total{{distance="host",replica="{replica}"}}"#),
        )
    };
    let has_served = |cluster: &Cluster, node: &str| -> Result<bool> {
        Ok(metric(cluster, node, &metrics::address(cluster.folder(), node)?, "holdfast_storage_member_reads_total")?
            > 0.0)
    };
    // A member refuses reads until it has connections to its peers and knows the settled number.
    holdfast_tests::until("a read from the local replica", LIMIT, || {
        write(&written, b'b')?;
        expect(&read, b'b')?;
        anyhow::ensure!(has_served(&cluster, HOST)?, "only primaries have served reads");
        Ok(())
    })?;
    assert!(sent(&cluster, "member")? > 0.0);
    assert!(!has_served(&cluster, "storage-2")? && !has_served(&cluster, "storage-3")?);

    write(&written, b'c')?;
    cluster.server(HOST)?.kill()?;
    expect(&read, b'c')?;
    write(&written, b'd')?;
    // The node returns with the old bytes, and is resynced.
    cluster.restart(HOST)?;
    expect(&read, b'd')?;
    cluster.wait_healthy(LIMIT)?;
    write(&written, b'e')?;
    expect(&read, b'e')
}
