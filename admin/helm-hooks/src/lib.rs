//! `holdfast helm-hook`: the Jobs that Helm runs before it installs, changes or removes a release, and the storage
//! nodes' init container.
//!
//! `directory` keeps the cluster's files in Secrets, `plan` compares them with the chart's values, and `servers` makes
//! the changes. `authority` rotates the CA, and `claims` tends the servers' claims. A hook may be killed at any point;
//! the next run finishes its work.

mod authority;
mod claims;
mod directory;
mod plan;
mod servers;

use anyhow::{Context, Result, ensure};
use holdfast_args::HelmHook;
use holdfast_csi_driver::topology;
use holdfast_kubernetes::hooks::{self, Kubernetes};
use holdfast_setup::pods::Pods;
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// How long an uninstall waits for unmounts: a pod's default grace period, and the kubelet's next report.
const UNMOUNT_TIMEOUT: Duration = Duration::from_mins(1);
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Runs a hook.
pub async fn run(hook: HelmHook) -> Result<ExitCode> {
    let kubernetes = Kubernetes::connect().await?;
    match hook {
        HelmHook::Servers(wanted) => servers::reconcile(&kubernetes, &wanted).await?,
        HelmHook::Claims { release } => {
            claims::protect(&kubernetes, &Pods::new(&release, kubernetes.namespace())?).await?
        }
        HelmHook::Uninstall { driver_name } => {
            await_unmounts(&kubernetes, &driver_name).await?;
            // A label that stays does no harm, but a release that stayed without some of its labels would.
            if let Err(error) = kubernetes.remove_topology_labels(&driver_name, topology::PREFIX).await {
                tracing::warn!(%error, "some nodes keep their topology label; remove it with `kubectl label nodes`");
            }
        }
        HelmHook::Zone { node, out } => {
            let zone = hooks::zone(&kubernetes.node_labels(&node).await?).unwrap_or_default();
            std::fs::write(&out, zone).with_context(|| format!("cannot write {}", out.display()))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Mounts outlive the node plugin, and only the plugin ends them. So the chart must stay for as long as there are any.
async fn await_unmounts(kubernetes: &Kubernetes, driver: &str) -> Result<()> {
    let deadline = Instant::now() + UNMOUNT_TIMEOUT;
    loop {
        let mounts = kubernetes.mounts(driver).await?;
        if mounts.is_empty() {
            return Ok(());
        }
        ensure!(
            Instant::now() < deadline,
            "cannot uninstall while these are mounted: {}. Delete the pods that use them, wait for a lost node \
             or remove it with `kubectl delete node` if it never returns, then uninstall again. \
             To keep the release instead, run `helm rollback` with the last revision in `helm history`",
            mounts.join(", ")
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
