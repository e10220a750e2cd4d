//! The [`Table`] trait and its supporting types.
//!
//! * Keys and values are byte strings, and keys sort bytewise. A key has 1 to 65,535 bytes, a value less than 4 GiB.
//! * Commits are applied in order. Each is atomic, also across a crash.
//! * After a crash the table holds a prefix of its commits, including all before the last completed `persist`.

use bytes::Bytes;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

/// A key and its value.
pub type Pair = (Bytes, Bytes);

/// A lazy, double-ended iterator over pairs in key order. It holds a consistent view until it is dropped.
pub type Pairs = Box<dyn DoubleEndedIterator<Item = Result<Pair, StoreError>> + Send>;

/// Longest key, in bytes.
pub const KEY_BYTES_MAX: usize = 65_535;

/// An error from a table.
///
/// A failed commit is invisible until the table is reopened. It is then either complete or absent, as after a crash.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The disk is full. The table refuses commits until it is reopened with free space. Callers should watch
    /// `Disk::space` and refuse growth long before that.
    #[error("the table's disk is full")]
    Full(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// Stored data is corrupt. Stop using the table: keys that exist may appear to be absent.
    #[error("the table is damaged")]
    Damaged(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// A read or write failed, now or earlier. The table refuses commits until it is reopened.
    #[error("the table's disk failed")]
    Failed(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// Another process has the table open.
    #[error("the table is in use by another process")]
    InUse,
}

/// Read access to a table or to a snapshot of it.
pub trait View: Send + Sync {
    /// The value of a key.
    ///
    /// # Errors
    /// [`StoreError`]
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError>;

    /// Returns the pairs of a range in key order, as of this call. Later commits are not visible.
    fn range(&self, range: KeyRange) -> Pairs;
}

/// An ordered table that one process owns. Object-safe; shared as `Arc<dyn Table>`.
pub trait Table: View {
    /// Applies a batch atomically. Every later read sees it. It is **not durable** before [`Table::persist`]; a crash
    /// keeps a prefix of all commits.
    ///
    /// # Errors
    /// [`StoreError`], whose documentation says what becomes of the batch.
    fn commit(&self, batch: Batch) -> Result<(), StoreError>;

    /// Returns a cheap, consistent snapshot. Hold it for seconds, not hours, because it pins old versions.
    fn snapshot(&self) -> Arc<dyn View>;

    /// Everything committed before this call is durable on return.
    ///
    /// # Errors
    /// [`StoreError`]. Commits since the last success may or may not be durable, and all later calls fail.
    fn persist(&self) -> Result<(), StoreError>;

    /// Starts to build a complete replacement beside the current content, for example from an incoming Raft snapshot.
    ///
    /// If the replacement is dropped or a crash interrupts it, the current content is unchanged. Only one replacement
    /// may exist at a time.
    ///
    /// # Errors
    /// [`StoreError`]
    fn replace(&self) -> Result<Box<dyn Replacement>, StoreError>;

    /// Returns the approximate disk usage, in bytes.
    ///
    /// # Errors
    /// [`StoreError`]
    fn bytes_on_disk(&self) -> Result<u64, StoreError>;
}

/// New content for a [`Table`], invisible until [`Replacement::finish`].
pub trait Replacement: Send {
    /// Adds to the new content.
    ///
    /// # Errors
    /// [`StoreError`]
    fn commit(&mut self, batch: Batch) -> Result<(), StoreError>;

    /// Atomically and durably replaces the table's content. Commits made to the table in the meantime are discarded
    /// with the old content. Existing snapshots still show the old content.
    ///
    /// # Errors
    /// [`StoreError`]. A restart may then find the old content or the new one, but never a mixture.
    fn finish(self: Box<Self>) -> Result<(), StoreError>;
}

/// A set of changes that is applied atomically. The last change to a key wins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    changes: BTreeMap<Bytes, Option<Bytes>>,
}

impl Batch {
    /// An empty batch.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets a key.
    ///
    /// # Panics
    /// If the key is empty or longer than [`KEY_BYTES_MAX`]. Our own code builds all keys, so that is a bug.
    pub fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.change(key.into(), Some(value.into()));
    }

    /// Removes a key, present or not.
    ///
    /// # Panics
    /// As [`Batch::put`].
    pub fn remove(&mut self, key: impl Into<Bytes>) {
        self.change(key.into(), None);
    }

    fn change(&mut self, key: Bytes, value: Option<Bytes>) {
        assert!((1..=KEY_BYTES_MAX).contains(&key.len()), "a key of {} bytes", key.len());
        self.changes.insert(key, value);
    }

    /// Looks up a key: `None` if the batch does not change it, `Some(None)` if it removes it, `Some(Some(value))` if it
    /// sets it. Lets a core read its own uncommitted changes.
    pub fn get(&self, key: &[u8]) -> Option<Option<&Bytes>> {
        self.changes.get(key).map(Option::as_ref)
    }

    /// Iterates over all changes in key order. A value of `None` is a removal.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&Bytes, Option<&Bytes>)> {
        self.changes.iter().map(|(key, value)| (key, value.as_ref()))
    }

    /// The changes of a range in key order.
    pub fn range(&self, range: &KeyRange) -> impl DoubleEndedIterator<Item = (&Bytes, Option<&Bytes>)> {
        let bounds = if range.is_empty() { KeyRange::nothing() } else { range.clone() };
        self.changes.range(bounds.into_bounds()).map(|(key, value)| (key, value.as_ref()))
    }

    /// Consumes the batch and returns its changes in key order.
    pub fn into_changes(self) -> impl Iterator<Item = (Bytes, Option<Bytes>)> {
        self.changes.into_iter()
    }

    /// Returns the number of changed keys.
    pub fn len(&self) -> usize {
        self.changes.len()
    }

    /// Whether it changes nothing.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Returns the total size of the keys and values, so that callers can limit a batch.
    pub fn bytes(&self) -> usize {
        self.changes.iter().map(|(key, value)| key.len() + value.as_ref().map_or(0, Bytes::len)).sum()
    }

    /// Adds the changes of `later`, which override existing ones.
    pub fn merge(&mut self, later: Batch) {
        self.changes.extend(later.changes);
    }
}

/// A range of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRange {
    /// The lower bound.
    pub start: Bound<Bytes>,
    /// The upper bound.
    pub end: Bound<Bytes>,
}

impl KeyRange {
    /// Every key.
    pub fn all() -> Self {
        Self { start: Bound::Unbounded, end: Bound::Unbounded }
    }

    /// No key.
    pub fn nothing() -> Self {
        Self { start: Bound::Included(Bytes::new()), end: Bound::Excluded(Bytes::new()) }
    }

    /// Keys from `start` (included) to `end` (excluded).
    pub fn between(start: impl Into<Bytes>, end: impl Into<Bytes>) -> Self {
        Self { start: Bound::Included(start.into()), end: Bound::Excluded(end.into()) }
    }

    /// Keys that begin with `prefix`; an empty prefix is every key.
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        let prefix = prefix.into();
        let end = match prefix_end(&prefix) {
            Some(end) => Bound::Excluded(end),
            None => Bound::Unbounded,
        };
        Self { start: Bound::Included(prefix), end }
    }

    /// Keys that begin with `prefix` and come strictly after `key`. Used to resume a listing.
    pub fn prefix_after(prefix: impl Into<Bytes>, key: impl Into<Bytes>) -> Self {
        Self { start: Bound::Excluded(key.into()), end: Self::prefix(prefix).end }
    }

    /// Whether the bounds exclude every key. `BTreeMap::range` would panic on some such bounds.
    pub fn is_empty(&self) -> bool {
        match (&self.start, &self.end) {
            (Bound::Unbounded, _) | (_, Bound::Unbounded) => false,
            (Bound::Included(start), Bound::Included(end)) => start > end,
            (Bound::Included(start) | Bound::Excluded(start), Bound::Excluded(end) | Bound::Included(end)) => {
                start >= end
            }
        }
    }

    /// Whether `key` is in the range.
    pub fn contains(&self, key: &[u8]) -> bool {
        (match &self.start {
            Bound::Unbounded => true,
            Bound::Included(start) => key >= start.as_ref(),
            Bound::Excluded(start) => key > start.as_ref(),
        }) && (match &self.end {
            Bound::Unbounded => true,
            Bound::Included(end) => key <= end.as_ref(),
            Bound::Excluded(end) => key < end.as_ref(),
        })
    }

    /// The two bounds, as `BTreeMap::range` takes them.
    pub(crate) fn into_bounds(self) -> (Bound<Bytes>, Bound<Bytes>) {
        (self.start, self.end)
    }
}

/// Returns the smallest key above all keys with this prefix, or `None` if the prefix consists only of 0xff.
pub(crate) fn prefix_end(prefix: &[u8]) -> Option<Bytes> {
    let keep = prefix.iter().rposition(|byte| *byte != 0xff)?;
    let mut end = prefix[..=keep].to_vec();
    end[keep] += 1;
    Some(end.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_range_ends_before_the_next_prefix() {
        assert_eq!(prefix_end(b"ab").as_deref(), Some(&b"ac"[..]));
        assert_eq!(prefix_end(b"a\xff\xff").as_deref(), Some(&b"b"[..]));
        assert_eq!(prefix_end(b"\xff"), None);
        assert!(KeyRange::prefix(&b"\xff"[..]).contains(b"\xff\xff"));
        assert!(!KeyRange::prefix(&b"ab"[..]).contains(b"ac"));
    }

    #[test]
    fn empty_ranges_are_detected() {
        assert!(KeyRange::nothing().is_empty());
        assert!(KeyRange::between(&b"b"[..], &b"a"[..]).is_empty());
        assert!(!KeyRange::between(&b"a"[..], &b"b"[..]).is_empty());
        let one = KeyRange { start: Bound::Included(Bytes::from_static(b"a")), end: Bound::Included("a".into()) };
        assert!(!one.is_empty() && one.contains(b"a"));
        let none = KeyRange { start: Bound::Excluded(Bytes::from_static(b"a")), end: Bound::Included("a".into()) };
        assert!(none.is_empty() && !none.contains(b"a"));
    }

    #[test]
    fn last_write_to_a_key_wins() {
        let mut batch = Batch::new();
        batch.put(&b"k"[..], &b"1"[..]);
        batch.remove(&b"k"[..]);
        assert_eq!(batch.get(b"k"), Some(None));
        batch.put(&b"k"[..], &b"2"[..]);
        assert_eq!((batch.len(), batch.bytes()), (1, 2));
        assert_eq!(batch.range(&KeyRange::nothing()).count(), 0);
    }
}
