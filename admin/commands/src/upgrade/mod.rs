//! `holdfast admin upgrade`: shows which build each server and mount runs, and raises the feature level.

mod survey;

pub use survey::Survey;
pub(crate) use survey::mount_builds;

use crate::common::{LEADER_TIMEOUT, PROBE_TIMEOUT, ask_status_v2, ask_upgrade, print_table};
use crate::confirm::Prompt;
use crate::output::Output;
use anyhow::{Context, Result, bail, ensure};
use holdfast_args::UpgradeCommand;
use holdfast_client::{Cluster, Member, RequestError};
use holdfast_wire::level::Level;
use holdfast_wire::metadata::{MetadataError, Request};
use std::process::ExitCode;
use survey::Probe;
use tokio::task::JoinSet;

/// Runs an upgrade subcommand.
pub async fn run(cluster: &Cluster, command: UpgradeCommand, prompt: Prompt, output: Output) -> Result<ExitCode> {
    let status = match ask_status_v2(cluster).await {
        Err(refusal @ RequestError::Refused(MetadataError::Invalid { .. }))
            if matches!(command, UpgradeCommand::Finalize) =>
        {
            let Some(from) = older_level(cluster).await else { return Err(refusal.into()) };
            raise(cluster, from, Level::LOWEST, prompt).await?;
            let text = format!(
                "the cluster is at feature level {}, and serves again. To turn on the features of this release, run the \
                 command again",
                Level::LOWEST
            );
            output.print(&serde_json::json!({ "feature_level": Level::LOWEST, "changed": true }), text)?;
            return Ok(ExitCode::SUCCESS);
        }
        status => status?,
    };
    let survey = Survey::take(cluster, &status, Probe::All).await;
    match command {
        UpgradeCommand::Status if output.json => output.print(&survey, "")?,
        UpgradeCommand::Status => {
            println!("feature level {}: {}", survey.feature_level, survey.next_step());
            print_table(&survey.table())?;
        }
        UpgradeCommand::Finalize => {
            let text = finalize(cluster, &survey, prompt).await?;
            let level = survey.feature_level.max(survey.newest_level);
            output.print(&serde_json::json!({ "feature_level": level, "changed": !survey.finalized }), text)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Fails beside a running cluster or a mount that is too old for this release, and names it. A stopped cluster passes.
pub async fn refuse_too_old(cluster: &Cluster) -> Result<()> {
    let probe =
        |cluster: Cluster, id| async move { Some((id, cluster.build_of(&Member::Metadata(id), PROBE_TIMEOUT).await?)) };
    let asked: JoinSet<_> = cluster.servers().into_iter().map(|id| probe(cluster.clone(), id)).collect();
    let running: Vec<_> = asked.join_all().await.into_iter().flatten().collect();
    let old = running.iter().filter(|(_, build)| !build.speaks(Level::LOWEST));
    let mut found: Vec<String> =
        old.map(|(id, build)| format!("metadata server {} runs holdfast {build}", id.0)).collect();
    // A cluster has no level until it forms.
    if found.is_empty()
        && !running.is_empty()
        && let Ok(status) = ask_status_v2(cluster).await
        && status.status.groups_total > 0
    {
        found = Survey::brief(cluster, &status).await.too_old();
    }
    ensure!(
        found.is_empty(),
        "cannot upgrade yet: {}. Unmount the old mounts, or fence one whose host is gone. If the cluster runs 0.5.0, \
         finalize that upgrade, and otherwise stop all its servers. Then upgrade again, and follow \
         \"From an older release\" in docs/operations/upgrading.md",
        found.join(", ")
    );
    Ok(())
}

/// Raises the feature level, and returns the result as text.
async fn finalize(cluster: &Cluster, survey: &Survey, prompt: Prompt) -> Result<String> {
    let from = survey.feature_level;
    let to = survey.newest_level;
    if survey.finalized {
        return Ok(format!("the cluster is already at feature level {from}"));
    }
    if !survey.obstacles.is_empty() {
        bail!(
            "cannot finalize: {}. Upgrade, start or remove these servers first. For one that is lost, `holdfast \
             status` prints the command that replaces it",
            survey.obstacles.join(", ")
        );
    }
    raise(cluster, from, to, prompt).await?;
    Ok(format!("finalized: the cluster is at feature level {to}"))
}

/// The cluster's feature level, if its servers serve nothing until that is raised.
async fn older_level(cluster: &Cluster) -> Option<Level> {
    let mut highest = None;
    for server in cluster.servers() {
        highest = highest.max(ask_upgrade(cluster, server, PROBE_TIMEOUT).await.ok().map(|upgrade| upgrade.level));
    }
    highest.filter(|level| *level < Level::LOWEST)
}

/// Has the leader raise the feature level, once the operator has agreed.
async fn raise(cluster: &Cluster, from: Level, to: Level, prompt: Prompt) -> Result<()> {
    let consequence = format!(
        "This raises the feature level from {from} to {to}. No server can go back to the previous release afterwards."
    );
    if prompt == Prompt::Script {
        bail!("not finalized. {consequence} Run the command again with --yes to confirm");
    }
    prompt.ask(&consequence).context("not finalized")?;
    // The leader checks the servers again and makes the final decision.
    match cluster.ask(Request::RaiseLevel { to }, LEADER_TIMEOUT).await {
        Ok(()) => Ok(()),
        Err(RequestError::Refused(MetadataError::Invalid { reason })) => bail!("cannot finalize: {reason}"),
        Err(error) => Err(error).context("the upgrade may not be finalized; see `holdfast admin upgrade status`"),
    }
}
