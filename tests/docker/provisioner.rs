//! The plugin on a host that has only a provisioner's credential: clones, and a removed volume that comes back.

use crate::{can_run, cluster, host};
use anyhow::Result;
use holdfast_tests::Cluster;
use holdfast_tests::docker::DockerHost;

#[test]
fn a_provisioner_runs_the_plugin_and_its_removals_can_be_undone() -> Result<()> {
    if !can_run("docker::provisioner::a_provisioner_runs_the_plugin_and_its_removals_can_be_undone") {
        return Ok(());
    }
    let cluster = cluster();
    let (out, directory) = (cluster.folder().join("provisioner"), cluster.folder().join("cluster"));
    cluster.admin(&["credential", "create", "docker", "--role", "provisioner", "--out", &out.to_string_lossy()])?;
    for file in ["cert.pem", "key.pem"] {
        std::fs::copy(out.join("credential").join(file), directory.join("client").join(file))?;
    }
    std::fs::rename(directory.join("admin"), directory.join("hidden"))?;
    let host = host(&cluster, "client");
    std::fs::rename(directory.join("hidden"), directory.join("admin"))?;
    host.create_volume("db", &["size=16MiB", "access=single-writer"])?;
    host.run_container("db", "echo kept > /data/file")?;
    clones_have_the_snapshots_data(&cluster, &host)?;
    host.docker(&["volume", "rm", "db"])?;
    let events = cluster.admin(&["events"])?;
    assert!(events.lines().any(|line| line.contains("volume_deleted") && line.contains("docker")), "{events}");
    cluster.admin(&["volume", "undelete", "db", "--as", "back"])?;
    assert_eq!(host.docker(&["volume", "ls", "--quiet", "--filter", "name=back"])?, "back");
    assert_eq!(host.run_container("back", "cat /data/file")?, "kept");
    Ok(())
}

fn clones_have_the_snapshots_data(cluster: &Cluster, host: &DockerHost) -> Result<()> {
    cluster.admin(&["snapshot", "create", "db", "first"])?;
    host.run_container("db", "echo later > /data/file")?;
    for (options, said) in [(["from=db@none"], "no snapshot"), (["from=db"], "VOLUME@NAME")] {
        let error = format!("{:#}", host.create_volume("copy", &options).expect_err("refused"));
        assert!(error.contains(said), "{error}");
    }
    let options = ["from=db@first", "snapshots=daily=7,weekly=4"];
    host.create_volume("copy", &options)?;
    cluster.admin(&["volume", "create", "made", "--from", "db@first"])?;
    cluster.admin(&["volume", "rollback", "db", "first"])?;
    cluster.admin(&["snapshot", "delete", "db", "first"])?;
    host.create_volume("copy", &options)?;
    let status = host.inspect_volume("copy")?["Status"].clone();
    assert!(status["from"] == "db@first" && status["size_bytes"] == 16 << 20, "{status}");
    assert_eq!(status["snapshots"], "daily=7,weekly=4");
    for volume in ["copy", "made"] {
        assert_eq!(host.run_container(volume, "cat /data/file; echo changed > /data/file")?, "kept");
    }
    assert_eq!(host.run_container("db", "cat /data/file")?, "kept");
    Ok(())
}
