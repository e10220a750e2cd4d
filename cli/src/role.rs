//! `holdfast metadata`, `storage`, `docker-plugin` and `failover-controller`: one server in the foreground.

use crate::args;
use crate::claim::Claim;
use crate::launch;
use anyhow::{Context, Result};
use holdfast_args::terminal::signals;
use holdfast_client::ClusterFile;
use holdfast_metadata_server::create_files_private;
use holdfast_setup::layout;
use holdfast_wire::authority::Holder;
use holdfast_wire::map::ZONE_LABEL;
use std::io::Write;
use std::net::SocketAddr;
use std::path::Path;
use std::process::ExitCode;

/// The `telemetry=` field that ends the `ready` line. Empty if telemetry is off.
pub fn telemetry_field(telemetry: Option<SocketAddr>) -> String {
    telemetry.map_or(String::new(), |address| format!(" telemetry={address}"))
}

/// Prints the `ready` line, which scripts wait for.
fn print_ready(role: &str, id: u64, address: &str, telemetry: Option<SocketAddr>) {
    println!("ready role={role} id={id} address={address}{}", telemetry_field(telemetry));
    // A closed stdout is no reason to stop.
    let _ = std::io::stdout().flush();
}

/// The options that a remedy repeats. A key command is not among them, because it may contain a token.
fn paths_of(server: &holdfast_args::Server) -> Vec<(&str, &Path)> {
    let key_file = server.encryption.source.disk_key_file.as_deref().map(|path| ("--disk-key-file", path));
    [("--config", server.config.as_path())].into_iter().chain(key_file).collect()
}

/// Runs a metadata server.
pub async fn metadata(server: &holdfast_args::Server) -> Result<ExitCode> {
    let mut config = holdfast_metadata_server::config::Config::read(&server.config)?;
    config.encryption = server.encryption.over(config.encryption.as_ref())?;
    config.launched = launch::of_this_process(Holder::Metadata(config.server_id()), &paths_of(server));
    create_files_private();
    let (_stop, stopped) = signals::shutdown()?;
    let id = config.id;
    holdfast_scheduler::with_server(
        config,
        stopped,
        Box::new(move |at| print_ready("metadata", id, &at.address, at.telemetry)),
    )
    .await?;
    Ok(ExitCode::SUCCESS)
}

/// Runs a storage node.
pub async fn storage(node: &holdfast_args::Storage) -> Result<ExitCode> {
    let mut config = holdfast_storage_server::config::Config::read(&node.server.config)?;
    config.encryption = node.server.encryption.over(config.encryption.as_ref())?;
    let mut options = paths_of(&node.server);
    options.extend(node.zone_file.as_deref().map(|path| ("--zone-file", path)));
    config.launched = launch::of_this_process(Holder::Storage(config.node_id()), &options);
    if let Some(path) = &node.zone_file {
        let zone =
            holdfast_config::read_text(path).with_context(|| format!("cannot read --zone-file {}", path.display()))?;
        if !zone.trim().is_empty() && config.labels.iter().all(|(name, _)| name != ZONE_LABEL) {
            config.labels.insert(0, (ZONE_LABEL.into(), zone.trim().into()));
        }
    }
    create_files_private();
    if let Some(bytes) = node.claim_size {
        let reserve = node.claim_reserve.parse().map_err(anyhow::Error::msg).context("--claim-reserve")?;
        let claim = Claim { bytes, reserve, limits_existing: node.limit_existing };
        config.disks.iter_mut().try_for_each(|disk| claim.limit(disk))?;
    }
    let (_stop, stopped) = signals::shutdown()?;
    let id = config.id;
    holdfast_storage_server::run(
        config,
        stopped,
        Box::new(move |at| print_ready("storage", id, &at.address, at.telemetry)),
    )
    .await?;
    Ok(ExitCode::SUCCESS)
}

/// Runs a Docker volume plugin.
pub async fn docker_plugin(plugin: args::DockerPlugin) -> Result<ExitCode> {
    let args::DockerPlugin {
        cluster: path,
        socket,
        state_dir,
        mount_dir,
        mounts_outlive,
        mount_wait,
        node_id,
        telemetry,
        disk_cache,
    } = plugin;
    // A managed plugin always has the variable, even if the user has not set it.
    let node_id = node_id.filter(|id| !id.is_empty());
    let mut cluster = ClusterFile::load(&path)?;
    layout::prefer_admin_certificate(&mut cluster);
    let _renewing = layout::keep_mount_certificate_renewed(&path, &cluster);
    // Mount processes may have a different working directory.
    let cluster_file = std::path::absolute(&path)?;
    let program = std::env::current_exe()
        .context("cannot find the path of this program, which the plugin runs to mount volumes")?;
    let config = holdfast_docker_plugin::Config {
        cluster,
        cluster_file,
        socket,
        state_dir,
        mount_dir,
        mount_wait,
        node_id,
        telemetry,
        program,
        mounts_outlive: mounts_outlive.into(),
        disk_cache: disk_cache.settings()?,
    };
    let (_stop, stopped) = signals::shutdown()?;
    let ready = |socket: &Path, telemetry: Option<SocketAddr>| {
        println!("ready role=docker-plugin socket={}{}", socket.display(), telemetry_field(telemetry));
        // A closed stdout is no reason to stop.
        let _ = std::io::stdout().flush();
    };
    holdfast_docker_plugin::run(config, stopped, Box::new(ready)).await?;
    Ok(ExitCode::SUCCESS)
}

/// Runs a replica of the failover controller.
pub async fn failover_controller(controller: args::FailoverController) -> Result<ExitCode> {
    let args::FailoverController { cluster, driver_name, lease, telemetry } = controller;
    let mut file = ClusterFile::load(&cluster)?;
    layout::prefer_admin_certificate(&mut file);
    let volumes = holdfast_csi_driver::volumes(holdfast_client::Cluster::connect(&file)?);
    let (_stop, stopped) = signals::shutdown()?;
    let ready = |telemetry| {
        println!("ready role=failover-controller{}", telemetry_field(telemetry));
        // A closed stdout is no reason to stop.
        let _ = std::io::stdout().flush();
    };
    holdfast_kubernetes::run(holdfast_kubernetes::Config { driver_name, lease, telemetry }, volumes, stopped, ready)
        .await?;
    Ok(ExitCode::SUCCESS)
}
