//! Whether the driver can work, for the CSI call `Probe` and for `/readyz`.

use holdfast_telemetry::http::Health;
use holdfast_volume::Cluster;
use std::time::Duration;
use tokio::sync::watch;

/// How long a check waits for the cluster: enough to give up on a dead leader and find the next.
const TIMEOUT: Duration = Duration::from_secs(8);
/// The pause between checks. They also find a new metadata leader before a failover's attach and mount need it.
const INTERVAL: Duration = Duration::from_secs(4);

/// The result of the latest check.
#[derive(Clone)]
pub(crate) struct Readiness<C> {
    cluster: C,
    /// True once this node is registered, and always for a pure controller.
    registered: watch::Receiver<bool>,
    last: watch::Sender<Result<(), String>>,
}

impl<C: Cluster> Readiness<C> {
    pub(crate) fn new(cluster: C, registered: watch::Receiver<bool>) -> Self {
        Self { cluster, registered, last: watch::Sender::new(Err("waiting for the cluster".into())) }
    }

    /// Checks that calls can be served, and updates `/readyz`. That also needs a cluster that accepts writes, but the
    /// sidecars must be able to attach and detach without one.
    pub(crate) async fn check(&self) -> Result<(), String> {
        let status = if *self.registered.borrow() {
            let answer = tokio::time::timeout(TIMEOUT, self.cluster.status()).await;
            answer.map_or(Err("the cluster does not answer".into()), |status| status.map_err(|error| error.to_string()))
        } else {
            Err("this node is not registered yet: is the cluster up?".into())
        };
        let ready = match &status {
            Err(reason) => Err(reason.clone()),
            Ok(status) if status.groups_total == 0 => Err("not all storage nodes have joined yet".into()),
            Ok(status) if status.groups_waiting > 0 && self.is_default_set_blocked().await => {
                Err(format!("writes to {} groups wait", status.groups_waiting))
            }
            Ok(_) => Ok(()),
        };
        if self.last.send_replace(ready.clone()).is_ok()
            && let Err(reason) = ready
        {
            tracing::warn!(reason, "no longer ready");
        }
        status.map(drop)
    }

    /// Whether the waiting groups may include default ones. A blocked scratch volume must not make the driver unready.
    async fn is_default_set_blocked(&self) -> bool {
        let answer = tokio::time::timeout(TIMEOUT, self.cluster.health()).await;
        !matches!(answer, Ok(Ok(health)) if !health.blocks(None))
    }

    /// Checks for ever. The sidecars call `Probe` only until it first succeeds.
    pub(crate) async fn follow(&self) {
        loop {
            let _recorded = self.check().await;
            tokio::time::sleep(INTERVAL).await;
        }
    }
}

impl<C: Cluster> Health for Readiness<C> {
    fn alive(&self) -> Result<(), String> {
        Ok(())
    }

    fn ready(&self) -> Result<(), String> {
        self.last.borrow().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_volume::fake::FakeCluster;

    #[tokio::test]
    async fn readiness_follows_the_cluster_without_a_probe() {
        let cluster = FakeCluster::default();
        let readiness = Readiness::new(cluster.clone(), watch::channel(true).1);
        assert!(readiness.ready().is_err(), "ready before the first check");
        let mut last = readiness.last.subscribe();
        let changes = async {
            drop(last.wait_for(Result::is_ok).await);
            cluster.set_waiting(3);
            drop(last.wait_for(Result::is_err).await);
        };
        tokio::select! {
            () = readiness.follow() => {}
            changed = tokio::time::timeout(Duration::from_secs(60), changes) => changed.expect("it follows"),
        }
        assert_eq!((readiness.ready(), readiness.check().await), (Err("writes to 3 groups wait".into()), Ok(())));
    }
}
