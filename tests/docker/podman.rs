//! The plugin under Podman, which is a new process for each call and counts its containers itself.

use crate::{cluster, host};
use anyhow::{Result, ensure};
use holdfast_tests::docker::{DockerHost, IMAGE, PROGRAMS};
use holdfast_tests::{can_mount, until};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);

/// The arguments that run a shell line in a new container with the volume `db` at `/data`.
fn container<'a>(how: &[&'a str], line: &'a str) -> Vec<&'a str> {
    [&["run", "--network=none", "--volume=db:/data"], how, &[IMAGE, "/bin/sh", "-c", line]].concat()
}

fn assert_refused(host: &DockerHost, words: &[&str], reason: &str) -> Result<()> {
    let said = host.try_podman(words)?;
    assert!(!said.success && said.stderr.contains(reason), "podman {words:?}: {}{}", said.stdout, said.stderr);
    Ok(())
}

#[test]
fn podman_shows_each_refusal_and_keeps_its_data_in_the_cluster() -> Result<()> {
    let programs = [&PROGRAMS[..], &["podman", "runc"]].concat();
    if !can_mount("docker::podman::podman_shows_each_refusal_and_keeps_its_data_in_the_cluster", &programs) {
        return Ok(());
    }
    let cluster = cluster();
    let (mut one, other) = (host(&cluster, "client"), host(&cluster, "client-2"));
    one.set_up_podman()?;
    assert_refused(&one, &["volume", "create", "--driver=holdfast", "--opt=sice=16MiB", "db"], "sice")?;
    one.podman(&["volume", "create", "--driver=holdfast", "--opt=size=16MiB", "--opt=access=single-writer", "db"])?;
    assert_eq!(other.inspect_volume("db")?["Status"]["size_bytes"], 16 << 20);
    one.podman(&container(&["--rm"], "echo first > /data/file"))?;
    assert_eq!(one.mounted()?, [""; 0]);

    // The process that has asked for this mount is gone, and a starting plugin removes the mounts without a request.
    one.podman(&["volume", "mount", "db"])?;
    one.kill_plugin()?;
    one.start_plugin()?;
    one.podman(&container(&["--rm"], "echo second >> /data/file"))?;
    assert_eq!(one.mounted()?, ["db"]);
    one.podman(&["volume", "unmount", "db"])?;
    assert_eq!(one.mounted()?, [""; 0]);

    other.start_container("holder", "db", "echo third >> /data/file; sync /data/file; sleep 1000")?;
    until("the holder's write", LIMIT, || {
        ensure!(other.docker(&["exec", "holder", "/bin/cat", "/data/file"])?.ends_with("third"));
        Ok(())
    })?;
    assert_refused(&one, &["volume", "rm", "db"], "mounted on host")?;
    assert_eq!(one.podman(&container(&["--rm"], "cat /data/file"))?, "first\nsecond\nthird");
    assert!(!other.try_docker(&["exec", "holder", "/bin/touch", "/data/late"])?.success, "the holder is fenced");
    other.docker(&["rm", "--force", "holder"])?;

    cluster.admin(&["volume", "delete", "db"])?;
    assert_refused(&one, &container(&["--rm"], "echo lost > /data/file"), "\"db\"")
}
