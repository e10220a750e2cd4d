//! Leads a rotation of the authority through its phases. An interrupted command continues when it is run again.

use super::local;
use super::survey::Survey;
use anyhow::{Result, ensure};
use holdfast_client::{Cluster, ClusterFile};
use holdfast_rpc::ca::Authority;
use holdfast_setup::layout;
use holdfast_wire::authority::{Change, Phase, Secret, Trust};
use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

/// How long a phase waits for the processes: two of their polls, and a call that times out.
const PATIENCE: Duration = Duration::from_secs(12);
const POLL: Duration = Duration::from_millis(250);

/// What to do when [`is_restored_midway`].
pub(crate) const RESTORED_MIDWAY: &str = "the cluster was restored during a rotation, and trusts both authorities; start again with `holdfast admin ca rotate`";

/// Whether the metadata servers started from a `ca.pem` with two authorities, and know of no rotation.
pub(crate) fn is_restored_midway(trust: &Trust) -> bool {
    trust.phase == Phase::Settled && trust.current.matches("BEGIN CERTIFICATE").count() > 1
}

/// Why the next phase cannot begin: one reason for each process that is not ready.
#[derive(Debug, thiserror::Error)]
#[error(
    "the rotation cannot go on without cutting these off: {}. Both authorities stay trusted. Start, upgrade, \
     renew or stop them and run this command again, or run `holdfast admin ca finish --force`",
    .0.join("; ")
)]
pub struct CutOff(pub Vec<String>);

/// The first half of a rotation, before it changes the cluster.
pub struct Rotation {
    survey: Survey,
    /// The authority that the cluster has yet to learn of.
    next: Option<Authority>,
}

impl Rotation {
    /// Makes the next authority and saves its key in `ca/`, unless a rotation is in progress.
    pub async fn prepare(path: &Path, cluster: &Cluster) -> Result<Self> {
        let mut rotation = Self::resume(cluster).await?;
        let trust = rotation.survey.trust()?;
        if trust.phase == Phase::Settled {
            let directory = layout::directory_of(path)?;
            let id = ClusterFile::load(path)?.cluster;
            local::follow(&directory, id, trust)?;
            rotation.next = Some(local::create_next(&directory, id)?);
        }
        Ok(rotation)
    }

    /// The rotation that is in progress, if any.
    pub async fn resume(cluster: &Cluster) -> Result<Self> {
        Ok(Self { survey: Survey::take(cluster).await?, next: None })
    }

    /// Takes the cluster to `Issuing`, and renews the local files.
    pub async fn introduce(self, path: &Path, cluster: &Cluster) -> Result<Survey> {
        let Self { mut survey, next } = self;
        if let Some(next) = next {
            let announcement = Change::Announce { certificate: next.certificate().into(), key: Secret(next.key()) };
            survey.change(cluster, announcement).await?;
            survey = Survey::take(cluster).await?;
        }
        if survey.trust()?.phase == Phase::Announced {
            survey = advance(cluster, Phase::Announced, false, &mut BTreeSet::new()).await?;
        }
        local::follow(&layout::directory_of(path)?, ClusterFile::load(path)?.cluster, survey.trust()?)?;
        local::renew_all(path).await?;
        Ok(survey)
    }
}

/// Waits until the next phase would cut no server or client off, or until `patience` has passed.
pub async fn await_renewals(cluster: &Cluster, patience: Duration) -> Result<()> {
    wait(cluster, patience, |survey| survey.obstacles().is_empty()).await.map(drop)
}

/// Takes the cluster to `Settled`, and drops the old authority from the local files.
pub async fn finish(path: &Path, cluster: &Cluster, force: bool) -> Result<Survey> {
    finish_without(path, cluster, force, BTreeSet::new()).await
}

/// Like [`finish`], but it does not wait for the `waived` processes.
pub(crate) async fn finish_without(
    path: &Path,
    cluster: &Cluster,
    force: bool,
    mut waived: BTreeSet<String>,
) -> Result<Survey> {
    let directory = layout::directory_of(path)?;
    let id = ClusterFile::load(path)?.cluster;
    let mut survey = Survey::take(cluster).await?;
    let trust = survey.trust()?;
    ensure!(trust.generation > 0, "no rotation is in progress; begin one with `holdfast admin ca rotate`");
    ensure!(!is_restored_midway(trust), RESTORED_MIDWAY);
    if trust.phase == Phase::Announced {
        // The new authority has signed nothing yet, so no credential directory can have been renewed.
        advance(cluster, Phase::Announced, force, &mut waived).await?;
        survey = Rotation::resume(cluster).await?.introduce(path, cluster).await?;
        ensure!(
            force,
            "`ca rotate` was interrupted, and is now complete. Renew each credential directory that is not in use, with \
             `holdfast admin --cluster FILE ca renew`, and run this command again"
        );
    }
    for phase in [Phase::Issuing, Phase::Switching] {
        if survey.trust()?.phase == phase {
            local::renew_all(path).await?;
            // The last step closes the connections of the old authority, so this one has the renewed files.
            survey = advance(&connect(path)?, phase, force, &mut waived).await?;
        }
    }
    local::follow(&directory, id, survey.trust()?)?;
    local::renew_all(path).await?;
    Ok(survey)
}

/// Connects as the administrator, with the files as they are now.
pub(crate) fn connect(path: &Path) -> Result<Cluster> {
    let mut file = ClusterFile::load(path)?;
    layout::prefer_admin_certificate(&mut file);
    Ok(Cluster::connect(&file)?)
}

/// Waits until no server or client would be cut off, leaves `phase`, and waits until the metadata servers know that.
async fn advance(cluster: &Cluster, phase: Phase, force: bool, waived: &mut BTreeSet<String>) -> Result<Survey> {
    let left = |survey: &Survey, waived: &BTreeSet<String>| {
        survey.obstacles().into_iter().filter(|(who, _)| !waived.contains(who)).collect::<Vec<_>>()
    };
    let survey = wait(cluster, PATIENCE, |survey| survey.is_unanimous() && left(survey, waived).is_empty()).await?;
    ensure!(survey.trust()?.phase == phase, "another command has changed the authority meanwhile; run this one again");
    let (names, reasons): (Vec<String>, Vec<String>) = left(&survey, waived).into_iter().unzip();
    if !force && !reasons.is_empty() {
        return Err(CutOff(reasons).into());
    }
    for reason in reasons {
        eprintln!("holdfast: going on although {reason}");
    }
    waived.extend(names);
    survey.change(cluster, Change::Advance).await?;
    let has_left = |survey: &Survey| survey.is_unanimous() && survey.trust().is_ok_and(|trust| trust.phase != phase);
    wait(cluster, PATIENCE, has_left).await
}

/// Returns the first survey that is ready, or else the last one.
async fn wait(cluster: &Cluster, patience: Duration, is_ready: impl Fn(&Survey) -> bool) -> Result<Survey> {
    let deadline = Instant::now() + patience;
    loop {
        let survey = Survey::take(cluster).await?;
        if is_ready(&survey) || Instant::now() >= deadline {
            return Ok(survey);
        }
        tokio::time::sleep(POLL).await;
    }
}
