//! Prunes of a store that is full.

use super::model::{Volume, noise};
use super::world::World;
use crate::{BackupId, Error};

/// An old backup, and a new one that needs half of each of its packs. `dead` more bytes are only in the old one.
async fn two_backups(dead: usize) -> (World, BackupId, (BackupId, Volume)) {
    let world = World::new(10_000);
    let mut volume = Volume::new();
    let mut files = Vec::from_iter((0..40).map(|n| volume.file(&format!("{n:02}"), &noise(n, 3000))).step_by(2));
    files.push(volume.file("large", &noise(99, dead)));
    let process = world.open().await;
    let old = process.back_up(&volume).await.unwrap().backup.id;
    for file in files {
        (volume.change(file).size, volume.touch(file).blocks) = Default::default();
    }
    (world, old, (process.back_up(&volume).await.unwrap().backup.id, volume))
}

#[tokio::test]
async fn a_prune_makes_the_room_that_it_needs() {
    for (dead, room) in [(20_000, 0), (0, 7000)] {
        let (world, old, (new, volume)) = two_backups(dead).await;
        let process = world.open().await;
        world.trouble.lock().capacity = Some(world.bytes() + room);
        let mut larger = volume.clone();
        larger.file("more", &noise(100, 50_000));
        assert!(matches!(process.back_up(&larger).await, Err(Error::Full { .. })));
        assert_eq!(process.prune(&[old]).await.unwrap().warning(), None, "{dead}");
        assert!(world.bytes() < 70_000 && process.holds(new, &volume).await, "{}", world.bytes());
        process.back_up(&larger).await.unwrap();
    }
}

#[tokio::test]
async fn a_prune_says_so_if_it_has_no_room_at_all() {
    let (world, old, (new, volume)) = two_backups(0).await;
    let process = world.open().await;
    world.trouble.lock().capacity = Some(world.bytes() - 1);
    let pruned = process.prune(&[old]).await.unwrap();
    assert!(pruned.removed == [old] && pruned.lacked_room && process.holds(new, &volume).await, "{pruned:?}");
}
