//! The servers' claims. Their templates in the StatefulSets cannot change, so the hooks change the claims themselves.

use anyhow::Result;
use holdfast_args::quantity;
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

/// Enlarges a claim that is smaller than `bytes`. A refusal is only reported, because a class that cannot expand
/// volumes may ignore their sizes.
pub async fn enlarge(kubernetes: &Kubernetes, claim: &str, bytes: u64) -> Result<()> {
    let size = kubernetes.claim_size(claim).await?;
    if size.is_some_and(|size| quantity(&size).is_ok_and(|has| has < bytes)) {
        match kubernetes.resize_claim(claim, bytes).await {
            Ok(()) => println!("claim {claim} is enlarged"),
            Err(error) => println!("claim {claim} keeps its size: {error}"),
        }
    }
    Ok(())
}
