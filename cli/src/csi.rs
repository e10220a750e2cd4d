//! `holdfast csi`: the CSI driver in the foreground, with its part in giving Kubernetes nodes their own identities.

use crate::args::{Csi, CsiRole};
use crate::role::telemetry_field;
use anyhow::{Context, Result, ensure};
use holdfast_args::terminal::signals;
use holdfast_client::Cluster;
use holdfast_csi_driver::{Config, RUN_DIR, Ready, Role, topology};
use holdfast_kubernetes::hooks::{self, Kubernetes};
use holdfast_kubernetes::identity::{IdentityKind, Issuer, NodeIdentity};
use holdfast_setup::layout;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode};
use tokio::sync::watch;

/// Runs a CSI driver.
pub async fn run(csi: &Csi) -> Result<ExitCode> {
    if let (CsiRole::Node, Some(name)) = (csi.role, &csi.node_identities) {
        return run_as_node(csi, name).await;
    }
    let path = csi.cluster.as_ref().context("no cluster file given; pass --cluster FILE or set HOLDFAST_CLUSTER")?;
    let config = configure(csi, path)?;
    if let Some(name) = &csi.node_identities {
        ensure!(config.role == Role::Controller, "--node-identities needs --role controller or --role node");
        let volumes = holdfast_csi_driver::volumes(Cluster::connect(&config.cluster)?);
        tokio::spawn(Issuer::connect(name.clone(), path.clone(), volumes).await?.run());
    }
    let (_stop, stopped) = signals::shutdown()?;
    serve(config, stopped).await?;
    Ok(ExitCode::SUCCESS)
}

/// Runs a node plugin with the identity that it gets through Kubernetes.
async fn run_as_node(csi: &Csi, name: &str) -> Result<ExitCode> {
    let (_stop, mut signalled) = signals::shutdown()?;
    let identity =
        NodeIdentity::connect(name.into(), &std::path::absolute(&csi.state_dir)?, Path::new(RUN_DIR)).await?;
    let identity_kind = tokio::select! {
        obtained = identity.obtain(&csi.telemetry) => obtained?,
        _ = signalled.wait_for(|stop| *stop) => return Ok(ExitCode::SUCCESS),
    };
    let mut config = configure(csi, &identity.cluster_file(identity_kind))?;
    config.is_registered = identity_kind == IdentityKind::Own;
    match Kubernetes::connect().await?.node_labels(&config.node_id).await {
        Ok(labels) => {
            config.zone = config.zone.or_else(|| hooks::zone(&labels));
            config.has_cluster_label &= topology::accepts_cluster_label(&labels, &config.cluster.cluster.to_string());
        }
        // The plugin must start without the API server, so that pods can terminate.
        Err(error) => {
            tracing::warn!(%error, "this node's labels, and so its zone, are unknown until the plugin restarts");
            // The label may belong to another cluster. If it is this cluster's, the Node keeps it anyway.
            config.has_cluster_label = false;
        }
    }
    let (program, (stop, stopped)) = (config.program.clone(), watch::channel(false));
    let end = async {
        tokio::select! {
            () = identity.outdated(identity_kind) => {}
            _ = signalled.wait_for(|stop| *stop) => {}
        }
        stop.send_replace(true);
        Ok(())
    };
    tokio::try_join!(serve(config, stopped), end)?;
    if *signalled.borrow() {
        return Ok(ExitCode::SUCCESS);
    }
    // As after any restart of the driver, the mounts go on, and the orchestrator repeats unfinished calls.
    tracing::info!("restarting to get a new credential");
    Err(Command::new(program).args(std::env::args_os().skip(1)).exec()).context("cannot restart")
}

fn configure(csi: &Csi, cluster_file: &Path) -> Result<Config> {
    let role = match csi.role {
        CsiRole::Controller => Role::Controller,
        CsiRole::Node => Role::Node,
        CsiRole::All => Role::All,
    };
    let mut config = Config::new(role, &csi.endpoint, cluster_file, csi.node_id.clone())?;
    // The client's certificate, which `init` names in the cluster file, may only mount.
    layout::prefer_admin_certificate(&mut config.cluster);
    config.zone.clone_from(&csi.zone);
    config.disk_cache = csi.disk_cache.settings()?;
    config.has_cluster_label = !csi.no_cluster_label;
    config.inline_bytes_max = csi.inline_size_max;
    config.name.clone_from(&csi.driver_name);
    config.state_dir = std::path::absolute(&csi.state_dir)?;
    config.mounts_outlive = csi.mounts_outlive.into();
    config.telemetry.clone_from(&csi.telemetry);
    Ok(config)
}

async fn serve(config: Config, stopped: watch::Receiver<bool>) -> Result<()> {
    let mounts = !matches!(config.role, Role::Controller);
    let renew = || layout::keep_mount_certificate_renewed(&config.cluster_file, &config.cluster);
    let _renewing = mounts.then(renew);
    let ready = |at: &Ready| {
        println!("ready role=csi endpoint=unix://{}{}", at.socket.display(), telemetry_field(at.telemetry));
        // A closed stdout is no reason to stop.
        let _ = std::io::stdout().flush();
    };
    Ok(holdfast_csi_driver::run(config, stopped, Box::new(ready)).await?)
}
