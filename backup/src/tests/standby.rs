//! A tree that follows the backups of a changing volume.

use super::model::{ROOT, Volume, name, noise};
use super::mounted::Mounted;
use super::world::{Process, World};
use crate::Control;
use crate::error::{Error, Result};
use crate::format::{BackupId, Folder};
use crate::reader::Reader;
use crate::standby::{Decoder, Inventory, apply};
use crate::volume::Editor;
use holdfast_types::prng::Prng;
use holdfast_wire::namespace::NewNode;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

/// A standby's volume, and its stored inventory if that is known to describe it.
#[derive(Clone)]
struct Follower {
    volume: Volume,
    inventory: Option<Vec<u8>>,
    attempts: u64,
}

impl Follower {
    fn new(volume: Volume) -> Self {
        Self { volume, inventory: None, attempts: 0 }
    }

    /// Returns the calls that it has made, and the bytes that it has written.
    async fn apply(&mut self, process: &Process, id: BackupId, calls_max: u64) -> Result<(u64, u64)> {
        let reader = Reader::open(&process.bucket).await?;
        let control = Control::default();
        let inventory = match self.inventory.take() {
            Some(bytes) => {
                let mut decoder = Decoder::default();
                assert!(bytes.chunks(1000).all(|piece| decoder.feed(piece)));
                decoder.finish().unwrap()
            }
            None => Inventory::survey(Arc::new(self.volume.clone()), reader.keys(), &control).await?,
        };
        let mounted = Mounted::new(&self.volume, calls_max);
        let manifest = process.bucket.manifest(id).await?;
        self.attempts += 1;
        let spare = name(&format!("spare-{}", self.attempts));
        let rows =
            apply(&reader, &manifest, Arc::clone(&mounted) as Arc<dyn Editor>, &inventory, &spare, &control).await;
        self.volume = mounted.volume.lock().clone();
        self.inventory = Some(rows?.encode().flatten().collect());
        Ok((mounted.calls.load(SeqCst), mounted.bytes.load(SeqCst)))
    }

    async fn follow(&mut self, process: &Process, source: &Volume) -> (u64, u64) {
        let id = process.back_up(source).await.unwrap().backup.id;
        let cost = self.apply(process, id, u64::MAX).await.unwrap();
        assert!(self.volume.contents() == source.contents());
        cost
    }
}

pub fn change(volume: &mut Volume, prng: &mut Prng) {
    for _ in 0..prng.between(1, 25) {
        if prng.chance(1, 2) { volume.mutate(prng) } else { volume.rearrange(prng) }
    }
}

#[tokio::test]
async fn each_point_equals_its_source_through_kills_prunes_and_replacements() {
    let seeds = if std::env::var_os("HOLDFAST_TEST_LONG").is_some() { 1000 } else { 20 };
    let mut kills = 0;
    for seed in 0..seeds {
        let process = World::new(1 << 20).open().await;
        let mut prng = Prng::new(seed);
        let mut source = Volume::new();
        let mut own = Volume::new();
        change(&mut own, &mut prng);
        let mut follower = Follower::new(own);
        for round in 0..12 {
            if prng.chance(1, 12) {
                // Its inode numbers mean other files.
                process.prune(&process.ids().await).await.unwrap();
                source = Volume::new();
            }
            change(&mut source, &mut prng);
            let older = process.ids().await;
            let id = process.back_up(&source).await.unwrap().backup.id;
            if prng.chance(1, 2) {
                process.prune(&older).await.unwrap();
            }
            let point = follower.clone();
            let calls_max = if prng.chance(1, 3) { prng.below(30) } else { u64::MAX };
            match follower.apply(&process, id, calls_max).await {
                Ok(_) => assert!(follower.volume.contents() == source.contents(), "seed {seed}, round {round}"),
                Err(error) => {
                    assert!(matches!(error, Error::File { .. }) && calls_max < u64::MAX, "seed {seed}: {error}");
                    kills += 1;
                    if prng.chance(1, 2) {
                        follower = point;
                    }
                }
            }
        }
        follower.follow(&process, &source).await;
    }
    assert!(kills > seeds);
}

#[tokio::test]
async fn a_backup_costs_what_has_changed_even_if_its_base_is_pruned() {
    let process = World::new(1 << 20).open().await;
    let mut source = Volume::new();
    let [left, right] = ["left", "right"].map(|text| source.add(ROOT, name(text), NewNode::Directory));
    for number in 0..50 {
        let file = source.add([left, right][number % 2], name(&format!("{}", number / 2)), NewNode::File);
        source.change(file).write(0, &noise(number as u64, 5000));
    }
    let table = source.file("table", &noise(99, 3 << 20));
    let mut follower = Follower::new(Volume::new());
    follower.follow(&process, &source).await;
    assert_eq!(follower.follow(&process, &source).await, (0, 0));

    for (text, inode) in [("left", right), ("right", left), ("renamed", table)] {
        source.add_name(ROOT, name(text), inode);
    }
    source.remove_name(ROOT, &name("table"));
    for segment in 0..3 {
        source.change(table).write((segment << 20) + 8192, &noise(segment, 8192));
    }
    let older = process.ids().await;
    let id = process.back_up(&source).await.unwrap().backup.id;
    process.prune(&older).await.unwrap();
    let before = process.bucket.traffic().received;
    let (calls, bytes) = follower.apply(&process, id, u64::MAX).await.unwrap();
    assert!(follower.volume.contents() == source.contents());
    let received = process.bucket.traffic().received - before;
    assert!(calls < 20 && bytes == 3 * 8192 && received < 100_000, "{calls} calls, {bytes} and {received} bytes");

    follower.inventory = None;
    assert_eq!(follower.follow(&process, &source).await, (0, 0), "a survey finds all of it");
}

#[tokio::test]
async fn a_survey_replaces_what_is_damaged_in_the_standby() {
    let process = World::new(1 << 20).open().await;
    let mut source = Volume::new();
    let file = source.file("file", &noise(1, 3 << 20));
    let mut follower = Follower { volume: source.clone(), inventory: None, attempts: 0 };
    follower.volume.touch(file).is_damaged = true;
    let id = process.back_up(&source).await.unwrap().backup.id;
    assert_eq!(follower.apply(&process, id, u64::MAX).await.unwrap().1, 1 << 20);
}

#[tokio::test]
async fn a_backup_that_lacks_data_is_never_applied() {
    let world = World::new(1 << 20);
    let mut source = Volume::new();
    let process = world.open().await;
    let file = source.file("file", &noise(1, 3 << 20));
    let id = process.back_up(&source).await.unwrap().backup.id;
    let packs =
        Vec::from_iter(world.objects.lock().keys().filter(|path| path.starts_with(&Folder::Packs.path(""))).cloned());
    assert!(packs.len() > 1);
    for pack in packs {
        let damaged = world.fork();
        damaged.objects.lock().remove(&pack);
        let result = Follower::new(Volume::new()).apply(&damaged.open().await, id, u64::MAX).await;
        assert!(matches!(result, Err(Error::Damaged(_))), "{pack}");
    }
    source.change(file).write(0, b"new");
    source.change(file).is_damaged = true;
    let partial = process.back_up(&source).await.unwrap().backup.id;
    assert!(matches!(Follower::new(Volume::new()).apply(&process, partial, u64::MAX).await, Err(Error::Damaged(_))));
}
