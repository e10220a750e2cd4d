//! Commands that run beside each other, are paused, and are killed.

use super::model::{Volume, noise};
use super::world::{Process, Running, World};
use crate::format::seeded;
use crate::{ABANDON_AFTER, BackupId, Error};
use holdfast_types::prng::Prng;

/// Files of 3 KB, of which a pack holds four.
fn volume(files: impl IntoIterator<Item = u64>) -> Volume {
    let mut volume = Volume::new();
    for file in files {
        let inode = volume.file(&format!("{file:02}"), &noise(file, 3000));
        // Other files have had this number.
        for _ in 0..file {
            volume.change(inode);
        }
    }
    volume
}

/// A repository with an old backup, and a newer one that needs half of each of the old one's packs.
async fn two_backups() -> (World, BackupId, (BackupId, Volume)) {
    seeded::start(1);
    let world = World::new(10_000);
    let half = volume((0..8).step_by(2));
    let process = world.open().await;
    let old = process.back_up(&volume(0..8)).await.unwrap().backup.id;
    (world, old, (process.back_up(&half).await.unwrap().backup.id, half))
}

/// Checks that every listed backup is whole, also after a last prune, which must leave no needless marker.
async fn check(world: &World, kept: &(BackupId, Volume), context: &str) {
    let process = world.open().await;
    for _ in 0..2 {
        assert!(process.holds(kept.0, &kept.1).await, "{context}");
        let damaged = process.verify().await.damaged;
        assert!(damaged.is_empty(), "{context}: {damaged:?}");
        process.prune(&[]).await.unwrap();
    }
    let is_marker =
        |path: &&String| ["condemned/", "aborted/", "removed/", "running/"].iter().any(|start| path.starts_with(start));
    // A prune that has aborted such a backup may only be paused, so its marker must stay.
    let unconfirmed = process.bucket.listing().await.unwrap().backups.into_iter().filter(|one| one.is_unconfirmed);
    let needed: Vec<String> = unconfirmed.map(|backup| format!("aborted/{}", backup.id)).collect();
    assert_eq!(world.objects.lock().keys().filter(is_marker).find(|path| !needed.contains(path)), None, "{context}");
}

#[tokio::test]
async fn a_killed_backup_is_whole_or_not_listed_and_is_resumed() {
    let (start, _, kept) = two_backups().await;
    let new = volume(10..40);
    let mut least_sent = u64::MAX;
    for steps in 0.. {
        let world = start.fork();
        let copy = new.clone();
        let mut running = Running::start(&world, |process| async move { process.back_up(&copy).await }).await;
        if running.run(steps).await.is_some() {
            break;
        }
        drop(running);
        check(&world.fork(), &kept, &format!("killed after {steps}")).await;
        let process = world.open().await;
        let is_listed = process.ids().await.len() > 2;
        process.prune_after(&[], ABANDON_AFTER).await.unwrap();
        let id = process.back_up(&new).await.unwrap().backup.id;
        least_sent = least_sent.min(if is_listed { u64::MAX } else { process.bucket.traffic().sent });
        assert!(process.holds(id, &new).await, "killed after {steps}");
    }
    assert!(least_sent < 1000, "what had arrived was sent again: {least_sent}");
}

#[tokio::test]
async fn a_killed_command_is_not_taken_for_a_loss() {
    let (start, old, kept) = two_backups().await;
    for steps in 0.. {
        let world = start.fork();
        let copy = kept.1.clone();
        let mut backup = Running::start(&world, |process| async move { process.back_up(&copy).await }).await;
        let mut prune = Running::start(&world, |process| async move { process.prune(&[old]).await }).await;
        let has_ended = prune.run(steps).await.is_some();
        backup.run(steps).await;
        drop((backup, prune));
        let process = world.open().await;
        assert_eq!(process.verify().await.to_replace, [""; 0], "{steps}");
        let was_listed = process.ids().await.contains(&old);
        process.prune(&[]).await.unwrap();
        assert!(was_listed || !process.ids().await.contains(&old), "a removed backup has returned: {steps}");
        if has_ended {
            break;
        }
    }
}

#[tokio::test]
async fn a_backup_and_a_prune_may_be_paused_at_any_step_of_the_other() {
    let (start, old, kept) = two_backups().await;
    let new = volume(0..10);
    for backup_is_paused in [true, false] {
        for steps in 0.. {
            let world = start.fork();
            let copy = new.clone();
            let mut backup = Running::start(&world, |process| async move { process.back_up(&copy).await }).await;
            let mut prune = Running::start(&world, |process| async move { process.prune(&[old]).await }).await;
            let (created, pruned) = if backup_is_paused {
                let None = backup.run(steps).await else { break };
                let pruned = prune.run(1 << 20).await;
                (backup.run(1 << 20).await, pruned)
            } else {
                let None = prune.run(steps).await else { break };
                (backup.run(1 << 20).await, prune.run(1 << 20).await)
            };
            let context = format!("{backup_is_paused} {steps}");
            pruned.unwrap().expect(&context);
            check(&world, &(created.unwrap().expect(&context).backup.id, new.clone()), &context).await;
            assert!(world.open().await.holds(kept.0, &kept.1).await, "{context}");
        }
    }
}

#[tokio::test]
async fn backups_restores_and_prunes_may_interleave_and_die() {
    let (start, old, kept) = two_backups().await;
    let new = volume(0..10);
    for seed in 0..200 {
        seeded::start(!seed);
        let world = start.fork();
        let mut prng = Prng::new(seed);
        let copy = new.clone();
        let wanted = kept.clone();
        let back_up = |process: Process| async move { process.back_up(&copy).await.map(|made| Some(made.backup.id)) };
        let prune = move |process: Process| async move { process.prune(&[old]).await.map(|_| None) };
        let restore = |process: Process| async move {
            let is_equal = process.holds(wanted.0, &wanted.1).await;
            if is_equal { Ok(None) } else { Err(Error::Damaged("the restore differs".into())) }
        };
        let mut all = vec![Running::start(&world, back_up).await, Running::start(&world, restore).await];
        all.extend([Running::start(&world, prune).await, Running::start(&world, prune).await]);
        let mut created = None;
        let stride = *prng.pick(&[3, 12, 50]);
        while !all.is_empty() {
            let at = prng.below(all.len() as u64) as usize;
            let result = all[at].run(prng.between(1, stride)).await;
            if result.is_some() || prng.chance(stride, 1000) {
                all.swap_remove(at);
            }
            created =
                created.or(result.and_then(|result| result.unwrap_or_else(|error| panic!("seed {seed}: {error}"))));
        }
        check(&world, &kept, &format!("seed {seed}")).await;
        if let Some(id) = created {
            assert!(world.open().await.holds(id, &new).await, "seed {seed}");
        }
    }
}

#[tokio::test]
async fn an_aborted_backup_that_is_killed_leaves_nothing() {
    let (start, _, kept) = two_backups().await;
    for (steps, more) in (0..).flat_map(|steps| [(steps, 1), (steps, 4)]) {
        let world = start.fork();
        let copy = kept.1.clone();
        let mut backup = Running::start(&world, |process| async move { process.back_up(&copy).await }).await;
        let None = backup.run(steps).await else { break };
        world.open().await.prune(&[]).await.unwrap();
        backup.run(more).await;
        drop(backup);
        check(&world, &kept, &format!("paused after {steps}, killed after {more} more")).await;
    }
}

#[tokio::test]
async fn a_backup_stays_while_it_is_being_restored() {
    let (world, old, _) = two_backups().await;
    let mut restore = Running::start(&world, |process| async move { process.holds(old, &volume(0..8)).await }).await;
    assert_eq!(restore.run(6).await, None);
    assert_eq!(world.open().await.prune_after(&[old], ABANDON_AFTER).await.unwrap().in_use, [old]);
    assert_eq!(restore.run(1 << 20).await, Some(true));
    assert_eq!(world.open().await.prune_after(&[old], ABANDON_AFTER).await.unwrap().removed, [old]);
}
