//! Two clusters share a repository. Their backups, restores, prunes and verifies interleave and die, their volumes are
//! replaced under the same name, and the store fills up, refuses and delays requests, and loses and damages objects.

use super::model::{Volume, noise};
use super::world::{Process, Running, Trouble, World};
use crate::format::{CONFIGS, seeded};
use crate::{ABANDON_AFTER, Backup, BackupId, Error, Keep, Live, Origin, Result, VolumeKey};
use holdfast_types::prng::Prng;
use holdfast_types::{ClusterId, VolumeId};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const NAME: &str = "db";

/// What the operators know.
#[derive(Default)]
struct Known {
    /// The contents of each snapshot, by its number.
    snapshots: Vec<Volume>,
    /// For each volume, a snapshot such that it or a later one must be restorable.
    promised: BTreeMap<VolumeKey, VolumeId>,
    acknowledged: Vec<BackupId>,
}

struct Life {
    seed: u64,
    prng: Prng,
    world: World,
    /// Each cluster's live volume.
    live: [(VolumeKey, Volume); 2],
    known: Arc<Mutex<Known>>,
}

fn promise(promised: &mut BTreeMap<VolumeKey, VolumeId>, origin: &Origin) {
    let newest = promised.entry(origin.key()).or_default();
    *newest = origin.snapshot.max(*newest);
}

/// Restores a backup, and checks it against its snapshot.
async fn restore(process: &Process, known: &Mutex<Known>, id: BackupId) -> Result<Backup> {
    let (volume, restored) = process.restore(id, false).await?;
    let snapshot = &known.lock().snapshots[restored.backup.origin.snapshot.0 as usize];
    assert!(volume.contents() == snapshot.contents(), "backup {id} differs from its snapshot");
    Ok(restored.backup)
}

impl Life {
    async fn start_backup(&mut self) -> Running<Result<()>> {
        let (key, volume) = &mut self.live[self.prng.below(2) as usize];
        if self.prng.chance(1, 5) {
            key.id.0 += 1;
            *volume = Volume::new();
        }
        for _ in 0..self.prng.below(4) {
            volume.mutate(&mut self.prng);
        }
        let file = volume.file(&self.prng.below(4).to_string(), &noise(self.prng.below(12), 3000));
        let mut snapshot = volume.clone();
        let known = Arc::clone(&self.known);
        snapshot.touch(file).is_damaged = self.prng.chance(1, 5);
        let number = VolumeId(known.lock().snapshots.len() as u64);
        known.lock().snapshots.push(volume.clone());
        let cluster = key.cluster;
        let source = key.id;
        let origin =
            Origin { cluster, source, family: source, snapshot: number, volume: NAME.into(), ..Origin::default() };
        let back_up = |process: Process| async move {
            let backup = process.back_up_as(&snapshot, &origin).await?.backup;
            let mut known = known.lock();
            known.acknowledged.push(backup.id);
            if !backup.is_partial() {
                promise(&mut known.promised, &origin);
            }
            Ok(())
        };
        Running::start(&self.world, back_up).await
    }

    async fn start_restore(&mut self) -> Running<Result<()>> {
        let key = self.prng.pick(&self.live).0;
        let known = Arc::clone(&self.known);
        let by_name = move |process: Process| async move {
            let listing = process.bucket.listing().await?;
            if listing.backups.iter().any(|backup| backup.origin.key() == key) {
                let id = listing.to_restore(Some(NAME), &Live::from([(NAME.into(), key)]))?;
                assert_eq!(restore(&process, &known, id).await?.origin.key(), key, "another volume was restored");
            }
            Ok(())
        };
        Running::start(&self.world, by_name).await
    }

    async fn start(&mut self, is_harmed: bool) -> Running<Result<()>> {
        let keep = Keep { last: self.prng.between(1, 2) as u32, ..Keep::default() };
        let patience = *self.prng.pick(&[Duration::ZERO, ABANDON_AFTER]);
        let prune = move |process: Process| async move { process.prune_by(keep, patience).await.map(drop) };
        let verify = move |process: Process| async move {
            let damaged = process.try_verify().await?.damaged;
            assert!(is_harmed || damaged.is_empty(), "{damaged:?}");
            Ok(())
        };
        match self.prng.below(7) {
            0..3 => self.start_backup().await,
            3 | 4 => Running::start(&self.world, prune).await,
            5 => self.start_restore().await,
            _ => Running::start(&self.world, verify).await,
        }
    }

    /// Runs some commands, three at a time, with one kind of trouble. Meanwhile a marker may get lost.
    async fn work(&mut self, mut is_harmed: bool) {
        let trouble = match self.prng.below(4) {
            0 => {
                Trouble { capacity: Some(self.world.bytes() + self.prng.below(30_000) as usize), ..Trouble::default() }
            }
            1 => Trouble { failing: Some(self.prng.between(40, 200)), ..Trouble::default() },
            _ => Trouble::default(),
        };
        let is_troubled = trouble.capacity.is_some() || trouble.failing.is_some();
        let has_damage = is_harmed;
        *self.world.trouble.lock() = trouble;
        let mut running = Vec::new();
        let mut waiting = 7;
        let stride = *self.prng.pick(&[5, 30, 200]);
        while waiting > 0 || !running.is_empty() {
            if waiting > 0 && running.len() < 3 {
                running.push(self.start(has_damage).await);
                waiting -= 1;
            }
            let at = self.prng.below(running.len() as u64) as usize;
            let result = running[at].run(self.prng.between(1, stride)).await;
            if result.is_some() || self.prng.chance(stride, 1000) {
                running.swap_remove(at);
            }
            match result {
                None | Some(Ok(()) | Err(Error::NoBackup(_))) => {}
                Some(Err(Error::Full { .. } | Error::Store { .. })) if is_troubled => {}
                Some(Err(Error::Damaged(cause))) if has_damage || cause.contains("it is partial") => {}
                Some(Err(error)) => panic!("seed {}: {error}", self.seed),
            }
            let newest = self.known.lock().acknowledged.last().copied();
            if let Some(id) = newest.filter(|_| !is_harmed && self.prng.chance(stride, 1000)) {
                is_harmed = self
                    .world
                    .objects
                    .lock()
                    .remove(&format!("{}/{id}", self.prng.pick(&["backups", "confirmed"])))
                    .is_some();
            }
            if self.prng.chance(stride, 400) {
                self.world.deliver();
            }
        }
        self.world.deliver();
        *self.world.trouble.lock() = Trouble::default();
    }

    /// For each volume, the newest snapshot that can be restored. Also the complete backups that cannot.
    async fn restorable(&self, process: &Process) -> (BTreeMap<VolumeKey, VolumeId>, Vec<BackupId>) {
        let listing = process.bucket.listing().await.unwrap();
        let mut newest = BTreeMap::new();
        let mut failed = listing.unreadable;
        for backup in listing.backups.iter().filter(|backup| !backup.is_partial()) {
            match restore(process, &self.known, backup.id).await {
                Ok(_) => promise(&mut newest, &backup.origin),
                Err(_) => failed.push(backup.id),
            }
        }
        (newest, failed)
    }

    /// Checks the promises, and then removes what is damaged, as an operator would.
    async fn check_and_repair(&self, is_harmed: bool) {
        let process = self.world.open().await;
        let seed = self.seed;
        let (newest, failed) = self.restorable(&process).await;
        for (volume, promised) in &self.known.lock().promised {
            assert!(newest.get(volume) >= Some(promised), "seed {seed}: {volume:?} has lost its last backup");
        }
        let damaged: Vec<BackupId> = process.verify().await.damaged.into_iter().map(|(id, ..)| id).collect();
        assert!(failed.iter().all(|id| damaged.contains(id)) && (is_harmed || damaged.is_empty()), "seed {seed}");
        process.prune(&damaged).await.unwrap();
        assert_eq!(process.verify().await.to_replace, [""; 0], "seed {seed}");
    }

    /// Removes an object or flips a bit of it. Returns whether a check reports that. If not, it must cost no backup.
    async fn harm(&mut self) -> bool {
        let mut reading = self.world.clone();
        reading.options.create = false;
        let (path, bytes) = self.prng.pick(&Vec::from_iter(self.world.objects.lock().clone())).clone();
        if bytes.is_empty() || self.prng.chance(1, 2) {
            self.world.objects.lock().remove(&path);
        } else {
            let mut flipped = bytes.to_vec();
            flipped[self.prng.below(bytes.len() as u64) as usize] ^= 1;
            self.world.objects.lock().insert(path.clone(), flipped.into());
        }
        let process = reading.open().await;
        let (verified, (newest, failed)) = (process.verify().await, self.restorable(&process).await);
        if verified.damaged.is_empty() && verified.to_replace.is_empty() {
            let is_spare =
                !["manifests/", "backups/", "confirmed/", CONFIGS[0]].iter().any(|start| path.starts_with(start));
            let has_excuse = self.world.objects.lock().keys().any(|path| path.starts_with("aborted/"));
            assert!((is_spare || has_excuse) && failed.is_empty(), "seed {}: {path} is not reported", self.seed);
            self.world.objects.lock().insert(path, bytes);
            return false;
        }
        self.known.lock().promised = newest;
        true
    }
}

#[tokio::test]
async fn each_volume_keeps_its_last_backup_and_each_complete_backup_restores() {
    let seeds = if std::env::var_os("HOLDFAST_TEST_LONG").is_some() { 1000 } else { 25 };
    for seed in 0..seeds {
        seeded::start(!seed);
        let live = [1, 2].map(|id| (VolumeKey { cluster: ClusterId(id << 96), id: VolumeId(1) }, Volume::new()));
        let mut life = Life { seed, prng: Prng::new(seed), world: World::new(10_000), live, known: Arc::default() };
        life.world.open().await;
        for round in 0..5 {
            let is_harmed = round % 3 != 0 && life.harm().await;
            life.work(is_harmed).await;
            life.check_and_repair(is_harmed).await;
        }
    }
}
