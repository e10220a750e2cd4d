//! Reads blobs: keeps the index, joins neighbouring reads, follows blobs that a prune has moved, and records damage.
//!
//! Invariants:
//! * It returns no blob that it has not checked against its id.
//! * An index's markers were listed before its packs. So a pack that it calls sound was not condemned when the refresh
//!   began.

use crate::bucket::{Bucket, REQUESTS};
use crate::catalog::Table;
use crate::control::compute;
use crate::error::{Error, Result};
use crate::format::{Folder, Id, Keys, PackName, Slot, read_table};
use crate::index::{Index, Place, Tables};
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use tokio::sync::Semaphore;

/// Reading over a gap of this size costs less than another request.
const GAP_BYTES_MAX: u32 = 32 << 10;
const REQUEST_BYTES_MAX: u32 = 4 << 20;
/// The most reads of one call in flight.
const READS: usize = 16;
/// How often to list the packs again for a blob. One listing can miss a blob that moves while it runs.
const LISTINGS_MAX: u32 = 3;
/// The most bytes of tables in flight, unless one alone has more.
const TABLE_BYTES_MAX: u32 = 2 << 20;

/// The form in which to return a blob.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Form {
    Plain,
    /// As it lies in its pack. Its size is then known in advance.
    Sealed,
}

pub type Blobs = HashMap<Id, Bytes>;

pub struct Reader {
    bucket: Arc<Bucket>,
    index: Mutex<Arc<Index>>,
    /// Held during a refresh, so that an older listing never replaces a newer one.
    refreshing: tokio::sync::Mutex<()>,
    /// The packs in which this reader has found damage.
    damaged: Mutex<BTreeSet<PackName>>,
}

impl Reader {
    pub async fn open(bucket: &Arc<Bucket>) -> Result<Arc<Self>> {
        let reader = Self {
            bucket: Arc::clone(bucket),
            index: Default::default(),
            refreshing: Default::default(),
            damaged: Default::default(),
        };
        reader.refresh().await?;
        Ok(Arc::new(reader))
    }

    pub fn keys(&self) -> &Keys {
        self.bucket.keys()
    }

    pub fn index(&self) -> Arc<Index> {
        Arc::clone(&self.index.lock())
    }

    /// The packs in which this reader has found damage.
    pub fn damaged(&self) -> BTreeSet<PackName> {
        self.damaged.lock().clone()
    }

    /// Lists the repository again, and reads the tables of new packs.
    pub async fn refresh(&self) -> Result<Arc<Index>> {
        let _guard = self.refreshing.lock().await;
        let old = self.index();
        let condemned = self.bucket.names::<PackName>(Folder::Condemned).await?;
        let mut damaged = self.bucket.names::<PackName>(Folder::Damaged).await?;
        damaged.extend(self.damaged());
        let room = Semaphore::new(TABLE_BYTES_MAX as usize);
        let mut tables = Tables::new();
        let mut reads = Vec::new();
        for (pack, listed) in self.bucket.list::<PackName>(Folder::Packs).await? {
            match old.tables().get(&pack) {
                _ if listed.bytes != pack.bytes() => _ = tables.insert(pack, None),
                Some(Some(table)) => _ = tables.insert(pack, Some(*table)),
                Some(None) | None => reads.push(self.table(pack, &room).boxed()),
            }
        }
        let read: Vec<_> = stream::iter(reads).buffer_unordered(REQUESTS).boxed().try_collect().await?;
        tables.extend(read.into_iter().flatten());
        let is_same = tables.keys().eq(old.tables().keys())
            && tables.values().map(Option::is_some).eq(old.tables().values().map(Option::is_some));
        if is_same && condemned == *old.condemned() && damaged == *old.damaged() {
            return Ok(old);
        }
        let index = Arc::new(old.next(tables, condemned, damaged));
        *self.index.lock() = Arc::clone(&index);
        Ok(index)
    }

    /// A pack's row of [`Tables`], unless the pack is gone.
    async fn table(&self, pack: PackName, room: &Semaphore) -> Result<Option<(PackName, Option<Table>)>> {
        let _room = room.acquire_many(pack.table.min(TABLE_BYTES_MAX)).await;
        let sealed = self.bucket.get_range(Folder::Packs.path(pack), pack.body.into()..pack.bytes()).await?;
        let Some(sealed) = sealed else { return Ok(None) };
        let keys = self.keys().clone();
        let index = self.index();
        let add = move || read_table(&keys, pack, &sealed).map(|slots| index.catalog().add(&slots));
        Ok(Some((pack, compute(pack.table as usize, add).await?)))
    }

    /// Reads blobs from any of their copies. The result lacks those that are missing or damaged.
    pub async fn fetch(&self, ids: &[Id], form: Form) -> Result<Blobs> {
        let mut wanted: HashSet<Id> = ids.iter().copied().collect();
        let mut found = Blobs::new();
        let mut tried = HashSet::<(PackName, Id)>::new();
        let mut listings = 0;
        while !wanted.is_empty() {
            let index = self.index();
            let untried = |id: &Id| index.places(*id).find(|place| !tried.contains(&(place.pack, *id)));
            let places: Vec<Place> = wanted.iter().filter_map(untried).collect();
            if !places.is_empty() {
                tried.extend(places.iter().map(|place| (place.pack, place.slot.id)));
                found.extend(self.read(places, form).await?);
                wanted.retain(|id| !found.contains_key(id));
                listings = 0;
            } else if listings < LISTINGS_MAX {
                self.refresh().await?;
                listings += 1;
            } else {
                break;
            }
        }
        Ok(found)
    }

    /// Reads these copies. The result lacks those that are gone or damaged.
    pub async fn read(&self, mut places: Vec<Place>, form: Form) -> Result<Blobs> {
        places.sort_unstable_by_key(|place| (place.pack, place.slot.offset));
        let mut spans: Vec<(PackName, Vec<Slot>)> = Vec::new();
        for Place { pack, slot } in places {
            match spans.last_mut() {
                Some((last, slots)) if *last == pack && is_near(slots, slot) => slots.push(slot),
                _ => spans.push((pack, vec![slot])),
            }
        }
        let reads: Vec<_> = spans.into_iter().map(|(pack, slots)| self.read_span(pack, slots, form).boxed()).collect();
        let read: Vec<Vec<(Id, Bytes)>> = stream::iter(reads).buffer_unordered(READS).boxed().try_collect().await?;
        Ok(read.into_iter().flatten().collect())
    }

    async fn read_span(&self, pack: PackName, slots: Vec<Slot>, form: Form) -> Result<Vec<(Id, Bytes)>> {
        let start = slots[0].offset;
        let last = slots[slots.len() - 1];
        let count = slots.len();
        let range = u64::from(start)..u64::from(last.offset + last.length);
        let Some(span) = self.bucket.get_range(Folder::Packs.path(pack), range).await? else { return Ok(Vec::new()) };
        let keys = self.keys().clone();
        let bytes = span.len();
        let open = move |slot: Slot| {
            let at = (slot.offset - start) as usize;
            let sealed = span.get(at..at + slot.length as usize)?;
            let plain = keys.open_blob(&slot.id, sealed)?;
            Some((slot.id, if form == Form::Plain { plain } else { span.slice_ref(sealed) }))
        };
        let blobs: Vec<(Id, Bytes)> = compute(bytes, move || slots.into_iter().filter_map(open).collect()).await?;
        let is_news = blobs.len() < count && self.damaged.lock().insert(pack);
        if is_news && let Err(error) = self.bucket.mark(Folder::Damaged, &[pack]).await {
            tracing::warn!(%error, "cannot record that a pack is damaged, so later backups may build on it");
        }
        Ok(blobs)
    }

    /// Why [`Self::fetch`] did not return a blob.
    pub fn cause(&self, id: &Id) -> String {
        let index = self.index();
        match (index.places(*id).next(), index.broken().next()) {
            (Some(place), _) => format!("{} is damaged", Folder::Packs.path(place.pack)),
            (None, Some(pack)) => format!("a pack is missing, or it is the damaged {}", Folder::Packs.path(pack)),
            (None, None) => "a pack is missing".into(),
        }
    }

    /// Reads blobs of a tree, all of which must be sound.
    pub async fn fetch_all(&self, ids: &[Id]) -> Result<Vec<Bytes>> {
        let blobs = self.fetch(ids, Form::Plain).await?;
        let lost = |id| Error::Damaged(format!("the list of its files cannot be read: {}", self.cause(id)));
        ids.iter().map(|id| blobs.get(id).cloned().ok_or_else(|| lost(id))).collect()
    }
}

/// Whether one request should read a slot together with earlier ones.
fn is_near(slots: &[Slot], next: Slot) -> bool {
    let first = slots[0];
    let last = slots[slots.len() - 1];
    next.offset <= last.offset + last.length + GAP_BYTES_MAX && next.offset - first.offset < REQUEST_BYTES_MAX
}
