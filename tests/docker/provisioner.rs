//! The plugin on a host that has only a provisioner's credential, and a removed volume that comes back.

use crate::{can_run, cluster, host};
use anyhow::Result;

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
    host.docker(&["volume", "rm", "db"])?;
    let events = cluster.admin(&["events"])?;
    assert!(events.lines().any(|line| line.contains("volume_deleted") && line.contains("docker")), "{events}");
    cluster.admin(&["volume", "undelete", "db", "--as", "back"])?;
    assert_eq!(host.docker(&["volume", "ls", "--quiet", "--filter", "name=back"])?, "back");
    assert_eq!(host.run_container("back", "cat /data/file")?, "kept");
    Ok(())
}
