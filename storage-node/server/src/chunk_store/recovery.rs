//! Opens a store: creates it on an empty disk, or recovers it up to its last acknowledged operation.
//!
//! ```text
//! no identity file ──▶ written, not ready ──▶ journal, index rows made ──▶ ready
//! ready ─▶ journal opened ─▶ positions compared ─▶ replayed from the checkpoint row ─▶ checkpoint ─▶ next incarnation
//! ```

use super::deferred::DeferredTable;
use super::error::OpenError;
use super::extents::{Extents, FileLimits};
use super::history::History;
use super::identity::{self, DiskIdentity, IdentityFile};
use super::inventory::{Inventory, scan};
use super::keys::{self, Keys};
use super::options::LIFE_BEFORE_MAX;
use super::probe::is_of_device;
use super::record::{Record, decode_checkpoint};
use super::row_cache::RowCache;
use super::rows::{self, APPLIED_KEY, CHECKPOINT_KEY, GroupRow};
use super::stage::Writer;
use super::staged::Staged;
use super::{ChunkStore, Shared, StoreOptions};
use bytes::Bytes;
use holdfast_journal::{Buffers, Disk, Journal, JournalConfig, Position};
use holdfast_storage_core::local::KeyRange;
use holdfast_store::{Batch, Table};
use holdfast_types::prng::mix;
use holdfast_types::{GroupId, Incarnation, OpNumber};
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};

const JOURNAL_NAME: &str = "journal";
/// The most that a disk keeps in unused read buffers: enough for the read-ahead of two mounts.
const FREE_BUFFER_BYTES_MAX: usize = 16 << 20;

impl<D: Disk + Clone> ChunkStore<D> {
    /// Opens a disk's store, or creates one on an empty disk. `table` is the index, used by this disk alone.
    ///
    /// On return, every acknowledged operation is present, a higher incarnation is durable, and a checkpoint has
    /// completed.
    ///
    /// # Errors
    /// [`OpenError`]; each says what is wrong with which disk. Damage is never taken for absence.
    pub fn open(disk: D, table: Arc<dyn Table>, owner: DiskIdentity, options: StoreOptions) -> Result<Self, OpenError> {
        let stored = match identity::read(&disk)? {
            Some(found) => {
                identity::check(&found, &owner)?;
                found
            }
            None => claim(&disk, table.as_ref(), owner, options.previous_incarnation)?,
        };
        if !stored.ready {
            clear(&disk, table.as_ref())?;
        } else if !disk.list()?.iter().any(|name| name.starts_with(JOURNAL_NAME)) {
            return Err(OpenError::Damaged("the journal is missing: records are lost".into()));
        }
        let config = JournalConfig {
            name: JOURNAL_NAME.to_owned(),
            id: owner.cluster.0 ^ u128::from(mix(owner.node.0 ^ mix(u64::from(owner.disk.0)))),
            segment_bytes: options.segment_bytes,
            segments_min: options.segments,
            segments_max: options.segments,
        };
        let mut positions = Vec::new();
        let mut witnessed = 0;
        let journal = Journal::open(disk.clone(), &config, |position, bytes| {
            match decode_checkpoint(bytes) {
                Some(checkpoint) => witnessed = witnessed.max(checkpoint),
                None => positions.push(position),
            }
            Ok(())
        })?;
        let from = compare(table.as_ref(), &journal, witnessed)?;
        let journal_bytes = journal.usage().capacity_bytes;
        let options = options.for_journal(journal_bytes);
        let limits = FileLimits {
            file_bytes: options.file_bytes,
            step_bytes: options.step_bytes,
            reserve_bytes: options.reserve_bytes,
            ballast_bytes: options.ballast_bytes,
            allotment: options.allotment,
            journal_bytes,
            files_cached_max: options.files_cached_max,
            files_dirty_max: options.files_dirty_max,
        };
        let mut history =
            if stored.ready { History::read(&disk, stored.incarnation, journal.end().0)? } else { History::default() };
        history.end_last(journal.end().0);
        let mut extents = Extents::new(disk.clone(), limits);
        for position in positions.into_iter().filter(|position| position.0 >= from) {
            replay(&journal, position, table.as_ref(), &mut extents)?;
        }
        let sparse = extents.survey()?;
        let inventory = Inventory::take(table.as_ref(), extents.sizes())?;
        let (shares, damage) = (inventory.shares(), inventory.damage());
        let mut free = inventory.into_free_space(extents.sizes())?;
        extents.adopt(&sparse, &mut free)?;
        let groups = load_groups(table.as_ref())?;
        let touched = load_touched(table.as_ref())?;
        let deferred = Arc::new(DeferredTable::new(table));
        let table = Arc::new(RowCache::new(deferred.clone(), options.row_cache_bytes));
        let shared = Shared {
            disk,
            table: Arc::clone(&table),
            buffers: Buffers::new(FREE_BUFFER_BYTES_MAX),
            unplaced: AtomicU64::new(0),
            files: Arc::clone(extents.files()),
            placing: RwLock::new(()),
            damage: Mutex::new(damage),
            checkpoint: Mutex::new(from),
            refused: Mutex::default(),
            refuses: AtomicBool::new(false),
            probe: OnceLock::new(),
            failed: AtomicBool::new(false),
            fault: Mutex::new(None),
        };
        let staged = Staged::default();
        let inline_bytes_max = options.inline_bytes_max;
        let writer =
            Writer { table, extents, free, shares, groups, touched, staged, inline_bytes_max, bugs: options.bugs };
        let first = options.previous_incarnation.min(stored.incarnation).next();
        let incarnation =
            if stored.ready { Incarnation(stored.incarnation.0 + options.incarnation_step) } else { first };
        // Without space or a file descriptor now, the probe file is created on first use.
        if let Some(error) = shared.probe_file().err().filter(is_of_device) {
            return Err(OpenError::Disk(error));
        }
        let shared = Arc::new(shared);
        let mut store = Self {
            shared,
            writer,
            deferred,
            journal,
            incarnation,
            history,
            changed_to: 0,
            options,
            syncing: Vec::new(),
            checkpoint: 0,
            begun: 0,
        };
        store.checkpoint().map_err(|_| OpenError::Checkpoint(store.fault().unwrap_or_default()))?;
        store.history.begin(&store.shared.disk, incarnation, store.journal.durable().0)?;
        identity::write(&store.shared.disk, &IdentityFile { identity: owner, incarnation, ready: true })?;
        Ok(store)
    }

    /// Ends this incarnation cleanly: takes a last checkpoint, then records that the directory holds all its writes.
    ///
    /// # Errors
    /// [`OpenError`]; the next opening then recovers as after a crash.
    pub fn close(mut self) -> Result<(), OpenError> {
        self.checkpoint().map_err(|_| OpenError::Checkpoint(self.fault().unwrap_or_default()))?;
        self.history.close(&self.shared.disk, self.journal.durable().0)
    }
}

/// Claims an empty disk. Refuses one that has parts of a store but no identity file.
fn claim<D: Disk>(
    disk: &D,
    table: &dyn Table,
    owner: DiskIdentity,
    previous_incarnation: Incarnation,
) -> Result<IdentityFile, OpenError> {
    let ours = |name: &String| name.starts_with("extent-") || name.starts_with(JOURNAL_NAME);
    if let Some(name) = disk.list()?.into_iter().find(ours) {
        return Err(OpenError::Foreign(format!("it has no identity file, but {name}")));
    }
    if table.range(holdfast_store::KeyRange::all()).next().transpose()?.is_some() {
        return Err(OpenError::Foreign("it has no identity file, but an index".into()));
    }
    if previous_incarnation > LIFE_BEFORE_MAX {
        return Err(OpenError::Clock);
    }
    let stored = IdentityFile { identity: owner, incarnation: previous_incarnation, ready: false };
    identity::write(disk, &stored)?;
    Ok(stored)
}

/// Discards what an interrupted creation left, and initializes the index.
fn clear<D: Disk>(disk: &D, table: &dyn Table) -> Result<(), OpenError> {
    Extents::remove_all(disk)?;
    for name in disk.list()?.iter().filter(|name| name.starts_with(JOURNAL_NAME)) {
        disk.remove(name)?;
    }
    disk.sync_directory()?;
    let mut batch = Batch::new();
    for pair in table.range(holdfast_store::KeyRange::all()) {
        batch.remove(pair?.0);
    }
    batch.put(APPLIED_KEY, rows::encode_position(0));
    batch.put(CHECKPOINT_KEY, rows::encode_position(0));
    table.commit(batch)?;
    table.persist()?;
    Ok(())
}

/// Checks that the journal and the index match, and returns the replay position.
fn compare<D: Disk>(table: &dyn Table, journal: &Journal<D>, witnessed: u64) -> Result<u64, OpenError> {
    let position = |key: &'static [u8]| -> Result<u64, OpenError> {
        let value = table.get(key)?.ok_or_else(|| OpenError::Damaged("the index is empty".into()))?;
        rows::decode_position(key, &value).map_err(|error| OpenError::Damaged(error.to_string()))
    };
    let applied = position(APPLIED_KEY)?;
    let checkpoint = position(CHECKPOINT_KEY)?;
    let end = journal.end().0;
    if end < applied.max(checkpoint) {
        return Err(OpenError::Damaged(format!(
            "the journal ends at {end}, but the index holds what was written up to {}: records are lost",
            applied.max(checkpoint)
        )));
    }
    if checkpoint < witnessed.max(journal.head().0) {
        return Err(OpenError::Damaged(format!(
            "the index was persisted at {}, but has reverted to {checkpoint}",
            witnessed.max(journal.head().0)
        )));
    }
    Ok(checkpoint)
}

fn replay<D: Disk>(
    journal: &Journal<D>,
    position: Position,
    table: &dyn Table,
    extents: &mut Extents<D>,
) -> Result<(), OpenError> {
    let bytes = Bytes::from(journal.read(position)?);
    let record = Record::decode(&bytes)
        .ok_or_else(|| OpenError::Damaged(format!("the record at {position} is not a chunk store record")))?;
    for place in &record.places {
        extents.write([place]).map_err(|error| match error.kind() {
            std::io::ErrorKind::NotFound => OpenError::Damaged(format!("extent file {} is missing", place.file)),
            _ => OpenError::Disk(error),
        })?;
    }
    let mut batch = Batch::new();
    for Keys { start, end } in record.ranges {
        for pair in table.range(holdfast_store::KeyRange::between(start, end)) {
            batch.remove(pair?.0);
        }
    }
    for (key, value) in record.rows {
        match value {
            Some(value) => batch.put(key, value),
            None => batch.remove(key),
        }
    }
    table.commit(batch)?;
    Ok(())
}

fn load_groups(table: &dyn Table) -> Result<BTreeMap<GroupId, GroupRow>, OpenError> {
    scan(table, keys::all(b'g'), |key, value| Some((keys::parse_group(key)?, GroupRow::decode(key, value).ok()?)))
        .collect()
}

type Touched = BTreeMap<GroupId, BTreeMap<OpNumber, Vec<KeyRange>>>;

fn load_touched(table: &dyn Table) -> Result<Touched, OpenError> {
    let rows = scan(table, keys::all(b'h'), |key, value| {
        Some((keys::parse_touched(key)?, rows::decode_touched(key, value).ok()?))
    });
    let mut touched = Touched::new();
    for row in rows {
        let ((group, number), ranges) = row?;
        touched.entry(group).or_default().insert(number, ranges);
    }
    Ok(touched)
}
