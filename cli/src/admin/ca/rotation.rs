//! Leads a rotation of the authority through its phases. An interrupted command continues when it is run again.

use super::local;
use super::survey::Survey;
use crate::setup::layout;
use anyhow::{Result, bail, ensure};
use holdfast_client::{Cluster, ClusterFile};
use holdfast_wire::authority::{Change, Phase, Secret, Trust};
use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

/// How long a phase waits for the processes: two of their polls, and a call that times out.
const PATIENCE: Duration = Duration::from_secs(12);
const POLL: Duration = Duration::from_millis(250);

/// What to do when [`is_restored_midway`].
pub const RESTORED_MIDWAY: &str = "the cluster was restored during a rotation, and trusts both authorities; start again with `holdfast admin ca rotate`";

/// Whether the metadata servers started from a `ca.pem` with two authorities, and know of no rotation.
pub fn is_restored_midway(trust: &Trust) -> bool {
    trust.phase == Phase::Settled && trust.current.matches("BEGIN CERTIFICATE").count() > 1
}

/// Takes the cluster to `Issuing`, and renews the local files.
pub async fn rotate(path: &Path, cluster: &Cluster) -> Result<Survey> {
    let directory = layout::directory_of(path)?;
    let id = ClusterFile::load(path)?.cluster;
    let mut survey = Survey::take(cluster).await?;
    if survey.trust()?.phase == Phase::Settled {
        local::follow(&directory, id, survey.trust()?)?;
        let next = local::create_next(&directory, id)?;
        survey
            .change(cluster, Change::Announce { certificate: next.certificate().into(), key: Secret(next.key()) })
            .await?;
        survey = Survey::take(cluster).await?;
    }
    if survey.trust()?.phase == Phase::Announced {
        survey = advance(cluster, Phase::Announced, false, &mut BTreeSet::new()).await?;
    }
    local::follow(&directory, id, survey.trust()?)?;
    local::renew_all(path).await?;
    Ok(survey)
}

/// Takes the cluster to `Settled`, and drops the old authority from the local files.
pub async fn finish(path: &Path, cluster: &Cluster, force: bool) -> Result<Survey> {
    let directory = layout::directory_of(path)?;
    let id = ClusterFile::load(path)?.cluster;
    let mut survey = Survey::take(cluster).await?;
    let mut waived = BTreeSet::new();
    let trust = survey.trust()?;
    ensure!(trust.generation > 0, "no rotation is in progress; begin one with `holdfast admin ca rotate`");
    ensure!(!is_restored_midway(trust), RESTORED_MIDWAY);
    if trust.phase == Phase::Announced {
        // The new authority has signed nothing yet, so no credential directory can have been renewed.
        advance(cluster, Phase::Announced, force, &mut waived).await?;
        survey = rotate(path, cluster).await?;
        ensure!(
            force,
            "`ca rotate` was interrupted, and is now complete. Renew each credential directory that is not in use, with \
             `holdfast admin --cluster FILE ca renew`, and run this command again"
        );
    }
    for phase in [Phase::Issuing, Phase::Switching] {
        if survey.trust()?.phase == phase {
            local::renew_all(path).await?;
            survey = advance(cluster, phase, force, &mut waived).await?;
        }
    }
    local::follow(&directory, id, survey.trust()?)?;
    local::renew_all(path).await?;
    Ok(survey)
}

/// Waits until nobody would be cut off, leaves `phase`, and waits until the metadata servers know that.
async fn advance(cluster: &Cluster, phase: Phase, force: bool, waived: &mut BTreeSet<String>) -> Result<Survey> {
    let left = |survey: &Survey, waived: &BTreeSet<String>| {
        survey.obstacles().into_iter().filter(|(who, _)| !waived.contains(who)).collect::<Vec<_>>()
    };
    let survey = wait(cluster, |survey| survey.is_unanimous() && left(survey, waived).is_empty()).await?;
    ensure!(survey.trust()?.phase == phase, "another command has changed the authority meanwhile; run this one again");
    let (names, reasons): (Vec<String>, Vec<String>) = left(&survey, waived).into_iter().unzip();
    if !force && !reasons.is_empty() {
        bail!(
            "the rotation cannot go on without cutting these off:\n  {}\nBoth authorities stay trusted. Start, upgrade, \
             renew or stop them and run this command again, or run `holdfast admin ca finish --force`",
            reasons.join("\n  ")
        );
    }
    for reason in reasons {
        eprintln!("holdfast: going on although {reason}");
    }
    waived.extend(names);
    survey.change(cluster, Change::Advance).await?;
    wait(cluster, |survey| survey.is_unanimous() && survey.trust().is_ok_and(|trust| trust.phase != phase)).await
}

/// Returns the first survey that is ready, or else the last one.
async fn wait(cluster: &Cluster, is_ready: impl Fn(&Survey) -> bool) -> Result<Survey> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let survey = Survey::take(cluster).await?;
        if is_ready(&survey) || Instant::now() >= deadline {
            return Ok(survey);
        }
        tokio::time::sleep(POLL).await;
    }
}
