//! The end of `host leave` and `host remove`: waits until the host's keys have ended, and names the secrets that only the
//! operator can replace.

use crate::protocol::{KeysLeft, PollResponse};
use anyhow::{Result, ensure};
use holdfast_wire::hosts::Stage;
use std::time::{Duration, Instant};

/// How long the cluster may take to replace its signing key: many rounds of its servers.
const PATIENCE: Duration = Duration::from_mins(1);
const POLL: Duration = Duration::from_millis(250);

/// Returns the first status of a departed host in which its keys are no longer ending.
pub async fn await_end(mut status: PollResponse, ask: impl AsyncFn() -> Result<PollResponse>) -> Result<PollResponse> {
    let started = Instant::now();
    while status.keys == KeysLeft::Ending {
        ensure!(
            started.elapsed() < PATIENCE,
            "the host is out of the cluster, but the signing key that it may know is not replaced yet. That goes on by \
             itself while most voters run; see `holdfast status`, then repeat this command"
        );
        tokio::time::sleep(POLL).await;
        status = ask().await?;
    }
    Ok(status)
}

/// The strongest key of a departed host that the cluster still accepts.
pub fn kept_key(status: &PollResponse) -> Option<&'static str> {
    let are_valid = status.keys == KeysLeft::Valid;
    if status.has_voted && are_valid {
        Some("the cluster's signing key, because it had a vote, and can make itself any certificate")
    } else if !status.is_shared_revoked && !status.never_shared {
        Some("any key of the shared credential client-1 that it has had, which mounts until client-1 is revoked")
    } else if status.is_needed {
        Some("the key of its storage node, until the groups that wait for it have another replica")
    } else {
        (status.stage == Stage::Lost && are_valid)
            .then_some("the key of its storage node, which receives new data if it runs before it is replaced")
    }
}

/// What a departed host with servers still knows, one line for each kind.
pub fn report(status: &PollResponse) -> Vec<String> {
    let mut lines = Vec::new();
    if let KeysLeft::Ended { unrecorded } = status.keys
        && status.has_voted
    {
        lines.push("The signing key that it had is retired, and the join tokens that it made have ended.".into());
        lines.extend((unrecorded > 0).then(|| {
            format!(
                "Warning: {unrecorded} credentials or servers have not connected since the cluster began to record keys. \
                 Until each does or is revoked, the retired key can make its certificate. `holdfast admin ca status` \
                 lists them."
            )
        }));
    }
    let of_voter = "the S3 credentials and the backup keys of the backup targets, and ";
    lines.push(format!(
        "Replace the secrets from outside the cluster that it had: {}its disk key, if another host has the same.",
        if status.has_voted { of_voter } else { "any S3 credentials and backup keys, and " }
    ));
    lines
}
