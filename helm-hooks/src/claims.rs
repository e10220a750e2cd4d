//! The servers' claims. Their templates in the StatefulSets cannot change, so the hooks change the claims themselves.

use anyhow::Result;
use holdfast_kubernetes::hooks::Kubernetes;
use holdfast_setup::pods::Pods;
use holdfast_setup::secrets::protection;

/// Keeps Argo CD from deleting the claims. They have the release's label, and look abandoned once their StatefulSet is
/// gone.
pub async fn protect(kubernetes: &Kubernetes, pods: &Pods) -> Result<()> {
    for claim in kubernetes.claims().await?.iter().filter(|claim| pods.is_claim(claim)) {
        kubernetes.annotate_claim(claim, &protection()).await?;
    }
    Ok(())
}
