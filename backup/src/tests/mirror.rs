//! A tree that mirrors the states of a changing volume.

use super::model::{ROOT, Volume, name, noise};
use super::mounted::Mounted;
use super::standby::change;
use crate::Control;
use crate::error::{Error, Result};
use crate::standby::Mirror;
use holdfast_types::prng::Prng;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

/// A copy, and its mirror unless the last update has failed.
struct Copy {
    volume: Volume,
    mirror: Option<Mirror>,
}

impl Copy {
    fn new() -> Self {
        Self { volume: Volume::new(), mirror: None }
    }

    /// Returns the calls that it has made, and the bytes that it has written.
    async fn update(&mut self, source: &Volume, calls_max: u64) -> Result<(u64, u64)> {
        let control = Control::default();
        let mirror = match self.mirror.take() {
            Some(mirror) => mirror,
            None => Mirror::survey(Arc::new(self.volume.clone()), &control).await?,
        };
        let mounted = Mounted::new(&self.volume, calls_max);
        let updated = mirror.update(Arc::new(source.clone()), 0, mounted.clone(), mounted.clone(), &control).await;
        self.volume = mounted.volume.lock().clone();
        self.mirror = Some(updated?);
        assert!(self.volume.contents() == source.contents());
        Ok((mounted.calls.load(SeqCst), mounted.bytes.load(SeqCst)))
    }
}

#[tokio::test]
async fn a_mirror_equals_each_state_of_its_source_through_kills() {
    let seeds = if std::env::var_os("HOLDFAST_TEST_LONG").is_some() { 2000 } else { 60 };
    let mut kills = 0;
    for seed in 0..seeds {
        let mut prng = Prng::new(seed);
        let mut copy = Copy::new();
        let mut states = vec![Volume::new()];
        for _ in 0..12 {
            let mut next = states[states.len() - 1].clone();
            change(&mut next, &mut prng);
            states.push(next);
            // A snapshot may be copied after a later state.
            let source = if prng.chance(1, 4) { prng.pick(&states) } else { &states[states.len() - 1] };
            let calls_max = if prng.chance(1, 3) { prng.below(30) } else { u64::MAX };
            if let Err(error) = copy.update(source, calls_max).await {
                assert!(matches!(error, Error::File { .. }) && calls_max < u64::MAX, "seed {seed}: {error}");
                kills += 1;
            }
        }
        copy.update(&states[12], u64::MAX).await.unwrap();
    }
    assert!(kills > seeds);
}

#[tokio::test]
async fn an_update_reads_only_changed_segments_and_writes_only_changed_blocks() {
    let mut source = Volume::new();
    let table = source.file("table", &noise(1, 3 << 20));
    let mut copy = Copy::new();
    assert_eq!(copy.update(&source, u64::MAX).await.unwrap().1, 3 << 20);
    assert_eq!(copy.update(&source, u64::MAX).await.unwrap(), (0, 0));
    copy.mirror = None;
    assert_eq!(copy.update(&source, u64::MAX).await.unwrap().1, 0, "a survey finds all of it");

    source.add_name(ROOT, name("renamed"), table);
    source.remove_name(ROOT, &name("table"));
    source.change(table).write((2 << 20) + 8192, &noise(2, 8192));
    let mut unreadable = source.clone();
    unreadable.touch(table).is_damaged = true;
    let mounted = Mounted::new(&copy.volume, u64::MAX);
    let mirror = copy.mirror.take().unwrap();
    mirror.update(Arc::new(unreadable), 0, mounted.clone(), mounted.clone(), &Control::default()).await.unwrap();
    assert!(mounted.volume.lock().contents() == source.contents());
    assert_eq!(mounted.bytes.load(SeqCst), 8192);
}

#[tokio::test]
async fn a_damaged_file_fails_the_update_by_its_name() {
    let mut source = Volume::new();
    let file = source.file("table", b"data");
    source.touch(file).is_damaged = true;
    let error = Copy::new().update(&source, u64::MAX).await.unwrap_err().to_string();
    assert!(error.starts_with("cannot read \"/table\""), "{error}");
}
