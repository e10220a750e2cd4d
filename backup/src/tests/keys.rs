//! A change of a repository's key.

use super::model::Volume;
use super::world::World;
use crate::Error;
use crate::format::CONFIGS;

fn with_key(world: &World, key: &str) -> World {
    let mut world = world.clone();
    world.options.key = Some(key.into());
    world
}

#[tokio::test]
async fn only_the_new_key_opens_the_old_backups_and_nothing_else_is_rewritten() {
    let old = with_key(&World::new(1 << 20), "\u{feff}old");
    let mut volume = Volume::new();
    volume.file("a", b"data");
    let running = old.open().await;
    let first = running.back_up(&volume).await.unwrap().backup.id;
    let before = old.objects.lock().clone();
    assert!(matches!(with_key(&old, "wrong").change_key("new").await, Err(Error::Key(_))));
    with_key(&old, "old").change_key("new").await.unwrap();
    assert!(old.objects.lock().iter().all(|(path, bytes)| CONFIGS.contains(&&path[..]) != (before[path] == *bytes)));
    assert!(matches!(old.try_open().await, Err(Error::Key(text)) if text.contains("was changed")));
    let second = running.back_up(&volume).await.unwrap().backup.id;

    // An interruption may leave either copy behind, or damaged.
    for (path, left) in [(CONFIGS[0], before[CONFIGS[0]].clone()), (CONFIGS[1], "torn".into())] {
        old.objects.lock().insert(path.into(), left);
        old.change_key("new").await.unwrap();
        let objects = old.objects.lock();
        assert!(objects[CONFIGS[0]] == objects[CONFIGS[1]] && objects[path] != before[path]);
    }
    with_key(&old, "new").change_key("newer").await.unwrap();
    let process = with_key(&old, "newer").open().await;
    assert!(process.holds(first, &volume).await && process.holds(second, &volume).await);
    assert_eq!(process.bucket.id(), running.bucket.id(), "a schedule's target still knows it");
}

#[tokio::test]
async fn a_key_is_not_given_to_a_repository_without_encryption() {
    let world = World::new(1 << 20);
    assert!(matches!(world.change_key("new").await, Err(Error::NoRepository(_))));
    world.open().await;
    assert!(matches!(world.change_key("new").await, Err(Error::Key(text)) if text.contains("not encrypted")));
}
