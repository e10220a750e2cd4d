//! Each backup restores to its volume, and costs little more than what has changed.

use super::model::{ROOT, Volume, name, noise};
use super::world::{Process, World};
use holdfast_types::prng::Prng;
use holdfast_types::{InodeId, Timestamp};
use holdfast_wire::namespace::NewNode;

/// The bytes that a backup sends, and those that it reads from the volume.
async fn cost(process: &Process, volume: &Volume) -> (u64, u64) {
    let before = process.bucket.traffic().sent;
    let created = process.back_up(volume).await.unwrap();
    (process.bucket.traffic().sent - before, created.bytes_read)
}

async fn newest_holds(process: &Process, volume: &Volume) -> bool {
    process.holds(process.ids().await.pop().unwrap(), volume).await
}

#[tokio::test]
async fn every_backup_of_a_random_history_restores_while_others_are_pruned() {
    for seed in 0..20 {
        let world = World::new(60_000);
        let mut prng = Prng::new(seed);
        let mut volume = Volume::new();
        let process = world.open().await;
        let mut kept = Vec::new();
        for _ in 0..10 {
            for _ in 0..prng.below(25) {
                volume.mutate(&mut prng);
            }
            kept.push((process.back_up(&volume).await.unwrap().backup.id, volume.clone()));
            if kept.len() > 2 {
                let (id, _) = kept.remove(prng.below(3) as usize);
                assert_eq!(process.prune(&[id]).await.unwrap().removed, [id]);
            }
            for (id, volume) in &kept {
                assert!(process.holds(*id, volume).await, "seed {seed}");
            }
        }
        assert_eq!(process.verify().await.sound.len(), 2);
        process.prune(&process.ids().await).await.unwrap();
        assert_eq!(world.objects.lock().len(), 2, "only the configuration is left");
    }
}

#[tokio::test]
async fn scattered_pages_cost_little_more_than_their_size_in_each_backup() {
    const SIZE: u64 = 16 << 20;
    let process = World::new(4 << 20).open().await;
    let mut prng = Prng::new(1);
    let mut volume = Volume::new();
    let file = volume.file("table", &noise(0, SIZE as usize));
    cost(&process, &volume).await;
    for (page, shift) in [(8192, 0), (4096, 0), (8192, 100)].repeat(4) {
        for _ in 0..SIZE / 100 / page {
            let offset = prng.below(SIZE / page - 1) * page + shift;
            volume.change(file).write(offset, &noise(prng.next_u64(), page as usize));
        }
        let (sent, _) = cost(&process, &volume).await;
        assert!(sent * 100 < SIZE * 2, "{sent} bytes for pages of {page} at {shift}");
    }
    let content = volume.touch(file).clone();
    for copy in ["copy", "table"] {
        let inode = volume.file(copy, &[]);
        *volume.change(inode) = content.clone();
        volume.change(inode).write(9 << 20, if copy == "table" { b"replaced by rename" } else { &[] });
        let (sent, _) = cost(&process, &volume).await;
        assert!(sent * 500 < SIZE, "{sent} bytes for {copy}");
    }
    assert!(newest_holds(&process, &volume).await);
}

#[tokio::test]
async fn only_the_changed_segments_of_a_file_are_read() {
    let process = World::new(4 << 20).open().await;
    let mut volume = Volume::new();
    let file = volume.file("table", &noise(0, 4 << 20));
    assert_eq!(cost(&process, &volume).await.1, 4 << 20);
    assert_eq!(cost(&process, &volume).await.1, 0, "and it passes the stamps on");
    for (offset, read) in [(5, 1 << 20), ((3 << 20) - 1, 2 << 20), (4 << 20, 3), ((4 << 20) + 3, 6)] {
        volume.change(file).write(offset, b"new");
        assert_eq!(cost(&process, &volume).await.1, read, "{offset}");
        assert!(newest_holds(&process, &volume).await);
        process.prune_by(crate::Keep::default(), std::time::Duration::ZERO).await.unwrap();
    }
}

#[tokio::test]
async fn a_write_that_only_the_stamp_shows_is_backed_up() {
    let process = World::new(4 << 20).open().await;
    let mut volume = Volume::new();
    let file = volume.file("table", &noise(0, 4 << 20));
    cost(&process, &volume).await;
    volume.touch(file).write(5, b"new");
    assert_eq!(cost(&process, &volume).await.1, 1 << 20);
    assert!(newest_holds(&process, &volume).await);
}

#[tokio::test]
async fn a_change_of_few_small_files_costs_little_although_all_were_read() {
    const FILES: u64 = 5000;
    const SIZE: u64 = 2048;
    let process = World::new(4 << 20).open().await;
    let mut prng = Prng::new(1);
    let mut volume = Volume::new();
    let time = |prng: &mut Prng| Timestamp { seconds: 1_800_000_000, nanos: prng.below(1_000_000_000) as u32 };
    let files: Vec<InodeId> = (0..FILES).map(|n| volume.file(&format!("file-{n}"), &noise(n, SIZE as usize))).collect();
    for file in files.iter() {
        volume.touch(*file).mtime = time(&mut prng);
    }
    cost(&process, &volume).await;
    assert!(matches!(cost(&process, &volume).await, (0..500, 0)), "nothing has changed");
    for file in files.iter() {
        volume.touch(*file).atime = time(&mut prng);
    }
    for file in files.iter().step_by(100) {
        volume.change(*file).write(0, &noise(prng.next_u64(), SIZE as usize));
    }
    let (sent, read) = cost(&process, &volume).await;
    assert!(sent * 100 < FILES * SIZE * 3 && read * 100 == FILES * SIZE, "sent {sent}, read {read}");
    assert!(newest_holds(&process, &volume).await);
}

#[tokio::test]
async fn equal_data_is_stored_once_and_compressed() {
    let world = World::new(1 << 20);
    let mut volume = Volume::new();
    for file in ["a", "b", "c"] {
        volume.file(file, &[noise(1, 1 << 20), b"text ".repeat(200_000)].concat());
    }
    assert!(cost(&world.open().await, &volume).await.0 < 1_100_000);
}

#[tokio::test]
async fn overwritten_data_is_freed_with_the_backups_that_held_it() {
    let world = World::new(1 << 20);
    let mut volume = Volume::new();
    let process = world.open().await;
    let file = volume.file("a", &noise(0, 1 << 20));
    for round in 1..=8 {
        let old = process.ids().await;
        volume.change(file).write(0, &noise(round, 120_000 * round as usize));
        process.back_up(&volume).await.unwrap();
        process.prune(&old).await.unwrap();
    }
    assert!(world.bytes() < 1_100_000 && newest_holds(&process, &volume).await, "{}", world.bytes());
}

#[tokio::test]
async fn deep_directories_need_no_stack() {
    let process = World::new(1 << 20).open().await;
    let mut volume = Volume::new();
    (0..10_000).fold(ROOT, |parent, _| volume.add(parent, name("deep"), NewNode::Directory));
    process.back_up(&volume).await.unwrap();
    assert!(newest_holds(&process, &volume).await);
}
