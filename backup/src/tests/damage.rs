//! Damaged and missing objects, and wrong keys.

use super::model::{ROOT, Volume, name, noise};
use super::world::World;
use crate::{Error, Keep, Options};
use bytes::Bytes;
use std::time::Duration;

fn sample() -> Volume {
    let mut volume = Volume::new();
    let first = volume.file("secret-name", &noise(0, 30_000));
    volume.add_name(ROOT, name("second-name"), first);
    volume.file("other", &noise(1, 30_000));
    volume
}

fn flip(world: &World, path: &str, at: usize) {
    let mut bytes = world.objects.lock()[path].to_vec();
    bytes[at] ^= 4;
    world.objects.lock().insert(path.into(), bytes.into());
}

fn path_holding(world: &World, bytes: &[u8]) -> Option<String> {
    let holds = |object: &Bytes| object.windows(bytes.len()).any(|window| window == bytes);
    world.objects.lock().iter().find(|(_, object)| holds(object)).map(|(path, _)| path.clone())
}

#[tokio::test]
async fn any_damaged_object_is_reported_and_the_next_backup_is_whole() {
    let start = World::new(10_000);
    let volume = sample();
    let id = start.open().await.back_up(&volume).await.unwrap().backup.id;
    let objects = start.objects.lock().clone();
    for (path, bytes) in objects.into_iter().filter(|(_, bytes)| !bytes.is_empty()) {
        for kind in 0..5 {
            let mut world = start.fork();
            let context = format!("{path}, kind {kind}");
            match kind {
                0 => _ = world.objects.lock().remove(&path),
                1 => _ = world.objects.lock().insert(path.clone(), bytes.slice(..bytes.len() - 1)),
                2 => flip(&world, &path, 0),
                3 => flip(&world, &path, bytes.len() / 2),
                _ => flip(&world, &path, bytes.len() - 1),
            }
            world.options.create = false;
            let process = world.open().await;
            let verified = process.verify().await;
            assert!(
                !verified.damaged.is_empty() || [verified.to_replace, verified.packs].concat() == [path.clone()],
                "{context}"
            );
            match process.restore(id, false).await {
                Ok((restored, _)) => {
                    assert!(restored.contents() == volume.contents() && verified.sound == [id], "{context}")
                }
                Err(error) => assert!(matches!(error, Error::Damaged(_)) && verified.sound.is_empty(), "{context}"),
            }
            // It must not make matters worse.
            let _ = process.prune(&[]).await;
            world.options.create = true;
            let process = world.open().await;
            let next = process.back_up(&volume).await.unwrap().backup.id;
            process.prune(&[id]).await.expect(&context);
            let verified = process.verify().await;
            assert!(
                process.holds(next, &volume).await && verified.packs.is_empty() && verified.to_replace.is_empty(),
                "{context}"
            );
        }
    }
}

#[tokio::test]
async fn lost_markers_are_reported_and_replaced_and_cost_no_backup() {
    let start = World::new(10_000);
    let volume = sample();
    let id = start.open().await.back_up(&volume).await.unwrap().backup.id;
    for folders in [&["backups"][..], &["confirmed"], &["backups", "confirmed"]] {
        for by_prune in [true, false] {
            let world = start.fork();
            let lost = Vec::from_iter(folders.iter().map(|folder| format!("{folder}/{id}")));
            world.objects.lock().retain(|path, _| !lost.contains(path));
            let process = world.open().await;
            assert_eq!(process.verify().await.to_replace, lost);
            assert_eq!(process.ids().await.contains(&id), lost.len() == 1);
            if by_prune {
                assert_eq!(process.prune(&[]).await.unwrap().replaced, lost);
            } else {
                process.back_up(&Volume::new()).await.unwrap();
            }
            let verified = process.verify().await;
            assert!(verified.to_replace.is_empty() && verified.sound.contains(&id), "{lost:?}");
        }
    }
}

#[tokio::test]
async fn rules_remove_no_backup_in_favour_of_a_damaged_one() {
    let start = World::new(10_000);
    let old = sample();
    let mut new = sample();
    let first = start.open().await.back_up(&old).await.unwrap().backup.id;
    let before = start.objects.lock().clone();
    new.file("new", &noise(2, 3000));
    let second = start.open().await.back_up(&new).await.unwrap().backup.id;
    let added = Vec::from_iter(start.objects.lock().clone().into_iter().filter(|(path, _)| !before.contains_key(path)));
    for (path, _) in added.into_iter().filter(|(_, bytes)| !bytes.is_empty()) {
        let world = start.fork();
        world.objects.lock().remove(&path);
        let process = world.open().await;
        match process.prune_by(Keep::default(), Duration::ZERO).await {
            Ok(pruned) => assert_eq!(pruned.damaged, [second], "{path}"),
            Err(error) => assert!(error.to_string().contains(&second.to_string()), "{path}: {error}"),
        }
        assert!(process.ids().await.contains(&first) && process.holds(first, &old).await, "{path}");
    }
}

#[tokio::test]
async fn a_repository_is_started_only_where_none_is_expected_and_nothing_is_left_of_one() {
    let mut world = World::new(10_000);
    let process = world.open().await;
    process.back_up(&sample()).await.unwrap();
    world.options.expected = vec!["a later one".into(), process.bucket.id()];
    assert!(!world.open().await.bucket.is_new());
    let mut empty = World::new(10_000);
    let mut other = World::new(10_000);
    other.open().await;
    for (place, objects) in [(&mut empty, 0), (&mut other, 2)] {
        place.options = world.options.clone();
        assert!(matches!(place.try_open().await, Err(Error::OtherRepository { .. })));
        assert_eq!(place.objects.lock().len(), objects);
    }
    world.options.expected.clear();
    empty.options = Options { needs_key: true, ..world.options.clone() };
    assert!(matches!(empty.try_open().await, Err(Error::NeedsKey(_))) && empty.objects.lock().is_empty());
    world.options.needs_key = true;
    assert!(!world.open().await.bucket.is_new(), "a plain repository that exists needs no key");
    world.objects.lock().retain(|path, _| path.starts_with("packs/"));
    assert!(matches!(world.try_open().await, Err(Error::Damaged(_))));
}

#[tokio::test]
async fn damage_names_its_files_and_a_new_backup_repairs_the_old_one() {
    let world = World::new(10_000);
    let volume = sample();
    let process = world.open().await;
    let id = process.back_up(&volume).await.unwrap().backup.id;
    let path = path_holding(&world, &noise(0, 16)).unwrap();
    flip(&world, &path, 100);
    let message = process.restore(id, false).await.map(drop).unwrap_err().to_string();
    assert!(message.contains(&path) && message.contains(r#""/second-name", "/secret-name""#), "{message}");
    let (salvaged, restored) = process.restore(id, true).await.unwrap();
    assert_eq!((restored.affected.count, salvaged.contents().last()), (2, volume.contents().last()));
    process.prune(&[]).await.unwrap();
    assert!(world.objects.lock().contains_key(&path), "the only copy stays for a repair");
    assert_eq!(process.back_up(&volume).await.unwrap().bytes_read, 30_000);
    assert!(process.holds(id, &volume).await);
}

#[tokio::test]
async fn a_prune_deletes_nothing_while_a_manifest_is_unreadable() {
    let world = World::new(10_000);
    let process = world.open().await;
    let id = process.back_up(&sample()).await.unwrap().backup.id;
    flip(&world, &format!("manifests/{id}"), 5);
    let before = world.bytes();
    assert!(process.prune(&[]).await.unwrap_err().to_string().contains(&format!("prune URL {id}")));
    assert_eq!(world.bytes(), before);
}

#[tokio::test]
async fn encryption_hides_names_and_data_and_refuses_other_keys() {
    let with_key = |world: &World, key: Option<&str>| {
        let mut world = world.fork();
        world.options = Options { key: key.map(Vec::from), ..world.options.clone() };
        world
    };
    let plain = World::new(10_000);
    let volume = sample();
    let encrypted = with_key(&plain, Some("right"));
    for (world, is_visible) in [(&plain, true), (&encrypted, false)] {
        let process = world.open().await;
        let id = process.back_up(&volume).await.unwrap().backup.id;
        assert!(process.holds(id, &volume).await);
        let content = process.bucket.keys().id(&noise(0, 30_000));
        for text in [&noise(0, 16)[..], &content.0[..8]] {
            assert_eq!(path_holding(world, text).is_some(), is_visible);
        }
    }
    assert_eq!(path_holding(&encrypted, b"secret-name"), None);
    for (world, key, cause) in [
        (&encrypted, Some("wrong"), "wrong"),
        (&encrypted, None, "are encrypted"),
        (&plain, Some("a"), "not encrypted"),
    ] {
        assert!(with_key(world, key).try_open().await.map(drop).unwrap_err().to_string().contains(cause), "{cause}");
    }
}
