//! Tells the cluster that an upgrade of this mount has failed, for `holdfast sessions`.

use crate::supervisor::Keeper;
use holdfast_client::Client;
use holdfast_wire::extensions::Extensions;
use holdfast_wire::upgrade::TakeoverFailure;
use std::time::Duration;

/// The report is repeated, because a server keeps it only in memory and for one connection.
const INTERVAL: Duration = Duration::from_secs(1);

/// Runs `serve`, and meanwhile reports the last failed upgrade that the supervisor has named.
pub(crate) async fn reporting<T>(client: &Client, keeper: Option<&Keeper>, serve: impl Future<Output = T>) -> T {
    let Some(keeper) = keeper else { return serve.await };
    let report = async {
        keeper.until_message().await;
        let mut failure = None;
        loop {
            failure = keeper.upgrade_failure().map(|reason| TakeoverFailure { reason }).or(failure);
            if let Some(failure) = &failure {
                client.report(&Extensions::default().with(failure), INTERVAL);
            }
            tokio::time::sleep_until(holdfast_client::next_beat(INTERVAL)).await;
        }
    };
    tokio::select! {
        served = serve => served,
        never = report => never,
    }
}
