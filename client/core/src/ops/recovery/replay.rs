//! Commits the buffered changes of an ended session under the next one. See [`holdfast_wire::replay`].
//!
//! Once the leader has granted the write leases, the mount writes the journal that a worker of the new session would
//! have left, and recovers from it. A crash or a second fence during the replay therefore needs no handling of its own.
//!
//! Invariants:
//! * The mount replays every acknowledged change or none.
//! * It never replays a write to a contended file: that was not acknowledged, and could undo another host's write.

use super::recover;
use crate::call::Reopened;
use crate::file::{ClosedContent, File, Files, copied, retained};
use crate::journal::{Counter, FileRecord, FileState, LostFile};
use crate::namespace::{AsyncLog, Staging};
use crate::ops::state::context::Context;
use crate::recovery::{KeptFile, Recovery, Regrant, Replay, SentBatch};
use crate::recovery_journal::{Change, JournalRecords, Key, Kind, Value};
use crate::sink::Sink;
use bytes::Bytes;
use holdfast_types::{InodeId, Timestamp, check};
use holdfast_wire::async_ops::{AsyncOp, STAGED_BYTES_MAX};
use holdfast_wire::metadata::Request;
use holdfast_wire::namespace::Mutation;
use std::collections::{BTreeMap, BTreeSet};

/// Collects the changes of the ended session. `changed`: what its asynchronous operations change. `written`: the files
/// with unsafe bytes that may be acknowledged. Returns `None` if there are none, or not all of them can be replayed.
pub(super) fn collect(
    cx: &Context,
    files: &Files,
    changed: &BTreeSet<InodeId>,
    written: &BTreeSet<InodeId>,
) -> Option<Replay> {
    let written_files = || written.iter().filter_map(|inode| files.get(*inode)).filter(|file| !file.is_gone());
    let lacks_bytes = written_files().any(|file| !file.is_replayable() || copied::would_be_lost(file, &cx.sink.calls));
    // The kernel's write-back cache has changes that the mount has never seen.
    if check!("no replay without all bytes", lacks_bytes) || cx.config.kernel_write_back {
        return None;
    }
    let written: BTreeSet<InodeId> = written_files().map(File::inode).collect();
    let is_leased = |inode: &InodeId| files.buffers(*inode);
    let uncommitted = files.iter().filter(|file| file.needs_commit(false)).map(File::inode);
    let leased = uncommitted.chain(written.iter().copied()).filter(is_leased);
    let inodes: BTreeSet<InodeId> = changed.iter().copied().chain(leased).collect();
    let if_volume_held: BTreeSet<InodeId> = written.difference(&inodes).copied().collect();
    if inodes.is_empty() && if_volume_held.is_empty() {
        return None;
    }
    let sent = cx.metadata.requests().find_map(|pending| match &pending.request {
        // A batch without a number holds a size reservation, which ends with its session.
        Request::Mutate(Mutation::AsyncOps { first: 1.., changes }) => {
            // Only the old session could commit what it has staged. The files still have those bytes.
            let changes = changes.iter().cloned().map(AsyncOp::without_data).collect();
            Some(SentBatch { sequence: pending.sequence, changes })
        }
        _ => None,
    });
    let queued = cx.log.uncommitted().0.cloned().collect();
    let origin = cx.session.id();
    let sent = sent.unwrap_or_default();
    Some(Replay { origin, sent, queued, inodes, if_volume_held, written })
}

/// Adds the bytes that the leader trims with the session. They are older than those that are not stored.
pub(super) fn add_retained(files: &Files, lost: &mut [LostFile]) {
    for lost in lost {
        let retained = files.get(lost.inode).map_or(&[][..], |file| file.retained.pieces());
        lost.pieces.splice(..0, retained.iter().cloned());
    }
}

/// What the mount has of its files when the replay begins.
pub(in crate::ops) struct Remains {
    pub kept: Vec<KeptFile>,
    pub handles: Vec<Reopened>,
    /// The unsafe bytes. Those of the replay's written files are written again.
    pub lost: Vec<LostFile>,
    /// The content with which new and emptied files were last closed.
    pub closed: BTreeMap<InodeId, ClosedContent>,
    /// The inodes that do not exist, and that the replay does not create.
    pub gone: BTreeSet<InodeId>,
    /// The files whose lease is a turn.
    pub turns: Vec<InodeId>,
}

/// Starts the replay under the leases that the leader has granted again. No call begins until its operations are committed.
pub(super) fn begin(
    sink: &mut Sink,
    recovery: &mut Recovery,
    log: &mut AsyncLog,
    staging: &mut Staging,
    replay: &Replay,
    grant: Regrant,
    remains: Remains,
) {
    let Regrant { regained, at } = grant;
    let mut records: Vec<(Key, Value)> = Vec::new();
    for change in replay.changes(regained) {
        let number = sink.journal.issue(Counter::AsyncOperation);
        records.push((Key(Kind::AsyncOp, number, 0), Value::of(change, Vec::new())));
    }
    let writers: BTreeSet<InodeId> =
        remains.handles.iter().filter(|open| open.mode.write).map(|open| open.inode).collect();
    let is_replayed = |file: &LostFile| replay.written.contains(&file.inode) && !remains.gone.contains(&file.inode);
    let lost: BTreeMap<InodeId, LostFile> =
        remains.lost.into_iter().filter(is_replayed).map(|file| (file.inode, file)).collect();
    let mtimes: BTreeMap<_, _> = remains.kept.iter().map(|file| (file.base.inode, file.uncommitted.mtime)).collect();
    let sets_time = |change: &AsyncOp| match &change.mutation {
        Mutation::SetAttributes { inode, set } if set.size.is_none() => set.mtime.map(|_| *inode),
        _ => None,
    };
    let timed: BTreeSet<InodeId> = replay.changes(regained).filter_map(sets_time).collect();
    for inode in replay.changes(regained).filter_map(AsyncOp::empties) {
        let mtime: Option<Timestamp> = mtimes.get(&inode).copied().flatten();
        // The operation that sets a time would replace the time of the later write. The file is open, because its `close` would wait.
        let follows_set_time = mtime.is_some() && timed.contains(&inode);
        if let Some(pieces) = lost.get(&inode).and_then(whole_content)
            && !check!("a replay stages no write that follows a set time", follows_set_time)
        {
            // The bytes are written again all the same.
            records.push((Key(Kind::Staged, inode.0, 0), Value::of(&mtime, pieces)));
        } else if let Some(content) = remains.closed.get(&inode).filter(|_| !lost.contains_key(&inode)) {
            // A later operation removes the file. Until then it may stand in the place of another.
            records.push((Key(Kind::Staged, inode.0, 0), Value::of(&content.mtime, content.pieces.clone())));
        }
    }
    for KeptFile { base, uncommitted } in remains.kept {
        let inode = base.inode;
        let is_gone = remains.gone.contains(&base.inode);
        let state = FileState {
            generation: base.generation,
            size: base.size,
            size_bound: 0,
            is_gone,
            is_reserved: false,
            is_recorded_writer: writers.contains(&inode),
            uncommitted_end: 0,
            is_size_recoverable: false,
            clear_set_ids: uncommitted.clear_set_ids,
            sparse: uncommitted.sparse,
            is_unrecorded: false,
            lease_seq: (!is_gone && replay.covers(inode, regained)).then_some(at),
            error: None,
        };
        records.push((Key(Kind::File, inode.0, 0), Value::of(&FileRecord { base, state }, Vec::new())));
        if let Some(mtime) = uncommitted.mtime {
            records.push((Key(Kind::Written, inode.0, 0), Value::of(&mtime, Vec::new())));
        }
        for (offset, bytes) in lost.get(&inode).map(|file| retained::flatten(&file.pieces)).unwrap_or_default() {
            records.push((Key(Kind::Bytes, inode.0, offset), Value::of(&(), vec![bytes])));
        }
    }
    for inode in remains.turns {
        records.push((Key(Kind::Turn, inode.0, 0), Value::of(&(), Vec::new())));
    }
    let mut journaled = JournalRecords::default();
    for (key, value) in records {
        sink.journal.put_value(key, &value);
        journaled.apply(Change::Put(key, value));
    }
    recover::queue_changes(log, &journaled).expect("this worker has encoded the records");
    *staging = Staging::restore(&journaled, sink.now()).expect("this worker has encoded the records");
    *recovery = Recovery::of_replay(journaled, remains.handles);
}

/// The bytes of a new or emptied file, if its operation can commit them.
fn whole_content(file: &LostFile) -> Option<Vec<Bytes>> {
    let pieces: Vec<Bytes> = retained::flatten(&file.pieces).into_values().collect();
    let bytes: u64 = pieces.iter().map(|piece| piece.len() as u64).sum();
    (bytes == file.size && (1..=STAGED_BYTES_MAX).contains(&bytes)).then_some(pieces)
}
