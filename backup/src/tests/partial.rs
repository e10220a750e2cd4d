//! Backups of volumes that have damaged data.

use super::model::{ROOT, Volume, name, noise};
use super::world::World;
use crate::Keep;
use std::time::Duration;

#[tokio::test]
async fn a_damaged_file_gives_a_partial_backup_that_displaces_no_complete_one() {
    let process = World::new(1 << 20).open().await;
    let mut volume = Volume::new();
    volume.file("sound", &noise(0, 5000));
    let complete = process.back_up(&volume).await.unwrap().backup.id;
    let before = volume.clone();
    let file = volume.file("unlucky", &noise(1, 5000));
    volume.change(file).write(1 << 20, b"beyond the damage");
    volume.add_name(ROOT, name("unlucky-too"), file);
    volume.touch(file).is_damaged = true;
    process.back_up(&volume).await.unwrap();
    let created = process.back_up(&volume).await.unwrap();
    let partial = created.backup.id;
    assert!(created.backup.is_partial() && created.unread.paths == ["/unlucky", "/unlucky-too"], "{created:?}");
    process.prune_by(Keep::default(), Duration::ZERO).await.unwrap();
    assert!(process.ids().await == [complete, partial] && process.holds(complete, &before).await);
    let verified = process.verify().await;
    assert!(verified.sound == [complete] && verified.partial[0].1.paths == created.unread.paths, "{verified:?}");

    let refusal = process.restore(partial, false).await.map(drop).unwrap_err().to_string();
    assert!(refusal.contains("it is partial") && refusal.contains("/unlucky"), "{refusal}");
    volume.touch(file).is_damaged = false;
    let (mut rest, (salvaged, restored)) = (volume.clone(), process.restore(partial, true).await.unwrap());
    rest.touch(file).blocks.retain(|block, _| *block >= 256);
    assert!(salvaged.contents() == rest.contents() && restored.affected.count == 2);

    let healed = process.back_up(&volume).await.unwrap().backup;
    assert!(!healed.is_partial() && process.holds(healed.id, &volume).await, "the file is read again");
    process.prune_by(Keep::default(), Duration::ZERO).await.unwrap();
    assert_eq!(process.ids().await, [healed.id]);
}
