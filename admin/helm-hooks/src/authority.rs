//! Rotates the certificate authority of a cluster whose directory lives in Secrets.
//!
//! The values name rotations by number, so they may stay in the release, and a rollback repeats nothing. The Secrets'
//! `ca.pem` shows how far the last run got.
//!
//! Invariants:
//! * The next authority's key is in its Secret before the cluster learns of it.
//! * The Secrets hold certificates of the next authority before the cluster drops the current one.
//!
//! The servers' Secrets keep their first certificates, because each server saves its renewed one on its disk.

use crate::directory::Directory;
use anyhow::{Context, Result, bail, ensure};
use holdfast_admin::ca::Rotations;
use holdfast_admin::ca::rotation::{self, CutOff, Rotation};
use holdfast_args::{HelmRotations, ServerKind};
use holdfast_client::Cluster;
use holdfast_setup::layout;
use holdfast_types::NodeId;
use std::time::Duration;

/// How long the controllers may take to see their changed Secret. A kubelet looks every 60 to 90 s, and Helm waits for
/// five minutes by default.
const SECRET_DELAY_MAX: Duration = Duration::from_mins(3);

/// One half of a rotation, with the rotation's number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Begin(u64),
    Finish(u64),
}

/// The steps that the values ask for.
fn steps(done: Rotations, wanted: HelmRotations) -> Result<Vec<Step>> {
    let HelmRotations { ca_rotate: rotate, ca_finish, ca_force } = wanted;
    let finish = ca_finish.max(ca_force);
    let next = done.begun + 1;
    ensure!(
        rotate <= next,
        "ca.rotate is {rotate}, but this cluster's next rotation is number {next}; set it to {next} to begin that, or to {}",
        done.begun
    );
    ensure!(
        finish <= rotate.max(done.begun),
        "cannot finish rotation {finish}, which has not begun; the next one begins with ca.rotate={next}"
    );
    let mut steps = Vec::new();
    let is_unfinished = done.finished < done.begun;
    if is_unfinished && finish >= done.begun {
        steps.push(Step::Finish(done.begun));
    }
    if rotate == next {
        ensure!(
            finish >= done.begun || !is_unfinished,
            "cannot begin rotation {next} before the last one is finished; set ca.finish={}",
            done.begun
        );
        steps.push(Step::Begin(next));
        steps.extend((finish == next).then_some(Step::Finish(next)));
    }
    Ok(steps)
}

/// Begins and finishes the rotations that the values ask for. Needs the cluster only if there are any.
pub async fn reconcile(directory: &Directory<'_>, wanted: HelmRotations) -> Result<()> {
    let file = directory.cluster_file()?;
    let roots = std::fs::read_to_string(&file.tls.authority).context("cannot read the cluster's ca.pem")?;
    let steps = steps(Rotations::of(&roots), wanted)?;
    if steps.is_empty() {
        return Ok(());
    }
    ensure!(
        directory.has_authority(),
        "Helm does not have the certificate authority's key; unset the values under `ca`, and run `holdfast admin ca \
         rotate` with the directory of `holdfast init`"
    );
    let cluster = Cluster::connect(&file)?;
    for step in steps {
        match step {
            Step::Begin(number) => {
                begin(directory, &cluster).await.with_context(|| format!("cannot begin rotation {number}"))?;
                println!("rotation {number} has begun: both authorities are trusted");
            }
            Step::Finish(number) => {
                let finished = finish(directory, &cluster, number, wanted.ca_force >= number).await;
                finished.with_context(|| format!("cannot finish rotation {number}"))?;
                println!("rotation {number} is finished: only the new authority is trusted");
            }
        }
    }
    Ok(())
}

async fn begin(directory: &Directory<'_>, cluster: &Cluster) -> Result<()> {
    let path = directory.path().join(layout::CLUSTER_FILE);
    let rotation = Rotation::prepare(&path, cluster).await?;
    directory.save_authority().await?;
    rotation.introduce(&path, cluster).await?;
    directory.save().await
}

async fn finish(directory: &Directory<'_>, cluster: &Cluster, number: u64, force: bool) -> Result<()> {
    let path = directory.path().join(layout::CLUSTER_FILE);
    Rotation::resume(cluster).await?.introduce(&path, cluster).await?;
    // The cluster may have finished already. The saved `ca.pem` then says so, and no later run comes here.
    directory.save_authority().await?;
    directory.save().await?;
    if !force {
        check_all_have_joined(directory, cluster).await?;
        println!("waiting until every server, plugin and mount has saved its new certificates");
        rotation::await_renewals(cluster, SECRET_DELAY_MAX).await?;
    }
    if let Err(error) = rotation::finish(&path, cluster, force).await {
        let CutOff(reasons) = error.downcast()?;
        bail!(
            "it would cut these off: {}. Both authorities stay trusted. Start, replace or stop them and run the \
             upgrade again, or set ca.force={number}",
            reasons.join("; ")
        );
    }
    directory.save_authority().await?;
    directory.save().await
}

/// The cluster knows nothing of a storage node whose pod has never run, and so would not wait for it.
async fn check_all_have_joined(directory: &Directory<'_>, cluster: &Cluster) -> Result<()> {
    let status = holdfast_volume::Cluster::status(cluster).await?;
    for (ordinal, id) in directory.configured(ServerKind::Storage)? {
        ensure!(
            status.storage.iter().any(|node| node.id.0 == id) || status.storage_gone.contains(&NodeId(id)),
            "pod {} has never joined the cluster; get it running, or lower storage.replicas first",
            directory.pods().name(ServerKind::Storage, ordinal)
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::Step::{Begin, Finish};
    use super::*;

    fn plan(generation: u64, [ca_rotate, ca_finish, ca_force]: [u64; 3]) -> Result<Vec<Step>> {
        steps(Rotations::of(&format!("Generation: {generation}\n")), HelmRotations { ca_rotate, ca_finish, ca_force })
    }

    #[test]
    fn each_rotation_begins_and_finishes_once() {
        for (generation, values, expected) in [
            (0, [0, 0, 0], vec![]),
            (0, [1, 0, 0], vec![Begin(1)]),
            (0, [1, 1, 0], vec![Begin(1), Finish(1)]),
            (1, [1, 0, 0], vec![]),
            (1, [0, 0, 0], vec![]),
            (1, [1, 1, 0], vec![Finish(1)]),
            (1, [0, 0, 1], vec![Finish(1)]),
            (1, [2, 2, 0], vec![Finish(1), Begin(2), Finish(2)]),
            (2, [1, 1, 1], vec![]),
            (2, [2, 0, 1], vec![Begin(2)]),
            (4, [1, 1, 0], vec![]),
        ] {
            assert_eq!(plan(generation, values).expect("allowed"), expected, "{values:?} at generation {generation}");
        }
    }

    #[test]
    fn a_number_out_of_turn_is_refused_with_the_right_one() {
        for (generation, values, remedy) in [
            (0, [2027, 0, 0], "set it to 1"),
            (2, [1, 2, 0], "ca.rotate=2"),
            (0, [0, 0, 1], "ca.rotate=1"),
            (1, [2, 0, 0], "ca.finish=1"),
        ] {
            let refusal = plan(generation, values).expect_err("refused").to_string();
            assert!(refusal.contains(remedy), "{refusal}");
        }
    }
}
