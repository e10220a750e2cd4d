//! The append workload: logs that several clients append to with `O_APPEND`. Covers log creation, the record format and
//! the limit on size commits.
//!
//! A log starts with a hole that ends just before the first chunk boundary, so its records cross that boundary. A new
//! log is created after a fixed number of records. A record is a sequence of words. Each word holds the number of the
//! call that wrote it and the count of words that follow.

use super::{AUDITOR, Sim};
use bytes::Bytes;
use holdfast_client_core::{Call, HandleId, OpenMode, Reply};
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::prng::Prng;
use holdfast_types::{FileName, InodeId};
use holdfast_wire::namespace::{Mutation, NewNode, SetAttributes};
use std::collections::BTreeMap;

/// Offset of a log's first record.
pub(super) const LOG_START: u64 = CHUNK_BYTES - (6 << 10);
/// Prefix of log file names.
const LOG_NAME: &[u8] = b"log";
/// Appends per log. An estimate, chosen so that each log crosses one chunk boundary.
const RECORDS: u32 = 24;
/// With rushes, a log has this many times as many appends, and is read and closed as much less often.
const RUSH_FACTOR: u32 = 10;
/// Word size in bytes.
pub(super) const WORD: usize = 8;
/// Bits of a word that count the following words.
const LEFT_BITS: u32 = 20;

/// Builds the record for the call with this number.
pub(super) fn record(number: u64, words: u64) -> Bytes {
    (0..words).rev().flat_map(|left| (number << LEFT_BITS | left).to_le_bytes()).collect::<Vec<u8>>().into()
}

/// The number of the call that wrote a word.
pub(super) fn writer_of(word: &[u8]) -> u64 {
    u64::from_le_bytes(word.try_into().expect("a word")) >> LEFT_BITS
}

/// Whether a name belongs to a log. The random workload skips logs.
pub(super) fn is_log_name(name: &FileName) -> bool {
    name.as_bytes().starts_with(LOG_NAME)
}

/// The logs of a run.
#[derive(Debug, Default)]
pub(super) struct Logs {
    /// Per log, the byte ranges that storage has acknowledged, as a map from start to end.
    pub(super) stored: BTreeMap<InodeId, BTreeMap<u64, u64>>,
    /// Logs whose creation is durable.
    pub(super) ready: Vec<InodeId>,
    /// The mount that creates the next log.
    maker: Option<usize>,
    made: u32,
    /// Number of appends to the newest log.
    records: u32,
    /// End of the acknowledged appends to the newest log.
    end: u64,
}

impl Logs {
    pub(super) fn has(&self, inode: InodeId) -> bool {
        self.stored.contains_key(&inode)
    }

    /// Records a byte range that storage has acknowledged.
    pub(super) fn store(&mut self, inode: InodeId, start: u64, end: u64) {
        let Some(ranges) = self.stored.get_mut(&inode).filter(|_| start < end) else { return };
        let (mut from, mut to) = (start, end);
        while let Some((at, until)) = ranges.range(..=to).next_back().map(|(at, until)| (*at, *until))
            && until >= from
        {
            ranges.remove(&at);
            (from, to) = (from.min(at), to.max(until));
        }
        ranges.insert(from, to);
    }

    /// Offset of the first byte of a log that storage has not acknowledged.
    fn unbroken_end(&self, inode: InodeId) -> Option<u64> {
        let ranges = self.stored.get(&inode)?;
        let first = ranges.range(..=LOG_START).next_back().map(|(_, end)| *end);
        Some(first.unwrap_or(LOG_START).max(LOG_START))
    }

    /// Checks an outgoing mutation: a size commit must not extend a log past an unfinished append.
    pub(super) fn check_told(&self, mutation: &Mutation) -> Result<(), String> {
        match mutation {
            Mutation::CommitSize { inode, size, .. } => self.check_size(*inode, *size),
            Mutation::CommitAndClose(size) => self.check_size(size.inode, size.size),
            Mutation::CommitSizes { sizes } => sizes.iter().try_for_each(|size| self.check_size(size.inode, size.size)),
            _ => Ok(()),
        }
    }

    pub(super) fn check_size(&self, inode: InodeId, size: u64) -> Result<(), String> {
        match self.unbroken_end(inode) {
            Some(end) if size > end => {
                Err(format!("{inode}: size {size} is committed before the append at {end} is stored"))
            }
            _ => Ok(()),
        }
    }
}

/// A client's open logs.
#[derive(Debug, Default)]
pub(super) struct Appender {
    writes: Option<(HandleId, InodeId)>,
    reads: Option<(HandleId, InodeId)>,
    /// Handles to close.
    over: Vec<HandleId>,
    /// The next step in creating a log.
    step: Option<Call>,
    /// This many further calls are likely to target logs, so that one client's appends overlap.
    more: u32,
}

impl Appender {
    /// Records a newly opened log.
    fn opened(&mut self, handle: HandleId, inode: InodeId, append: bool) {
        let place = if append { &mut self.writes } else { &mut self.reads };
        self.over.extend(place.replace((handle, inode)).map(|(older, _)| older));
    }

    /// Returns a handle that is no longer needed.
    fn close(&mut self, log: InodeId) -> Option<HandleId> {
        for place in [&mut self.writes, &mut self.reads] {
            self.over.extend(place.take_if(|(_, inode)| *inode != log).map(|(handle, _)| handle));
        }
        self.over.pop()
    }
}

/// Picks a record length: usually short, sometimes longer than one request.
fn draw_words(prng: &mut Prng) -> u64 {
    if prng.chance(1, 25) { prng.between(8_200, 9_000) } else { prng.between(1, 250) }
}

impl Sim {
    /// Picks a client's next call on a log, if any. `number` identifies the call's future record.
    pub(super) fn draw_log(&mut self, at: usize, number: u64) -> Option<Call> {
        let script = &mut self.clients[at].script;
        let (appender, prng) = (&mut script.appender, &mut script.prng);
        if appender.step.is_some() {
            return appender.step.take();
        }
        let follows = appender.more > 0 && prng.chance(2, 3);
        if !follows && !prng.chance(1, 40) {
            return None;
        }
        appender.more = if follows { appender.more - 1 } else { 3 };
        self.draw_log_call(at, number)
    }

    /// Picks a client's next call on a log, unless another client is creating that.
    pub(super) fn draw_log_call(&mut self, at: usize, number: u64) -> Option<Call> {
        let mount = self.clients[at].mount.as_ref()?.number;
        let script = &mut self.clients[at].script;
        let (appender, prng) = (&mut script.appender, &mut script.prng);
        if appender.step.is_some() {
            return appender.step.take();
        }
        let factor = if self.setup.rushes { RUSH_FACTOR } else { 1 };
        let Some(log) = self.logs.ready.last().copied().filter(|_| self.logs.records < RECORDS * factor) else {
            return self.make_log(mount);
        };
        if let Some(handle) = appender.close(log) {
            return Some(Call::Release { handle });
        }
        if prng.chance(1, u64::from(5 * factor)) {
            let Some((handle, _)) = appender.reads else {
                return Some(Call::Open { inode: log, mode: OpenMode::default() });
            };
            let words = (self.logs.end.max(LOG_START) - LOG_START) / WORD as u64;
            let offset = LOG_START + prng.below(words + 1) * WORD as u64;
            return Some(Call::read(handle, offset, prng.between(1, 8_000) as u32 * WORD as u32));
        }
        let Some((handle, _)) = appender.writes else {
            return Some(Call::Open {
                inode: log,
                mode: OpenMode { write: true, append: true, ..OpenMode::default() },
            });
        };
        if prng.chance(1, u64::from(12 * factor)) {
            // The remaining writer may then get a delegation.
            appender.writes = None;
            return Some(Call::Release { handle });
        }
        self.logs.records += 1;
        let data = record(number + 1, draw_words(prng));
        Some(Call::write(handle, 0, data))
    }

    /// The first step in creating a new log, unless a mount is already creating one.
    fn make_log(&mut self, mount: usize) -> Option<Call> {
        if self.logs.maker.is_some_and(|maker| !self.record.mounts[maker].over && maker != mount) {
            return None;
        }
        (self.logs.maker, self.logs.made) = (Some(mount), self.logs.made + 1);
        let name = [LOG_NAME, self.logs.made.to_string().as_bytes()].concat();
        Some(Call::Create {
            parent: InodeId::ROOT,
            name: FileName::new(&name).expect("a valid name"),
            node: NewNode::File,
            mode: 0o644,
            umask: 0,
            uid: 0,
            gid: 0,
            exclusive: true,
            open: None,
        })
    }

    /// Handles a successful call. Returns whether it concerned a log, in which case the script must not see it.
    pub(super) fn learn_log(&mut self, at: usize, mount: usize, call: &Call, reply: &Reply) -> bool {
        let appender = &mut self.clients[at].script.appender;
        match (call, reply) {
            (Call::Create { name, .. }, Reply::Created { attributes, .. }) if is_log_name(name) => {
                self.logs.stored.insert(attributes.inode, BTreeMap::new());
                let set = SetAttributes { size: Some(LOG_START), ..SetAttributes::default() };
                appender.step = Some(Call::SetAttributes { inode: attributes.inode, set });
            }
            (Call::SetAttributes { inode, .. }, _) if self.logs.has(*inode) => {
                appender.step = Some(Call::Fsync { inode: *inode, handle: None, data_only: false });
            }
            (Call::Fsync { inode, .. }, _) if self.logs.has(*inode) => {
                if self.logs.maker == Some(mount) {
                    self.logs.ready.push(*inode);
                    (self.logs.maker, self.logs.records, self.logs.end) = (None, 0, LOG_START);
                }
            }
            (Call::Open { inode, mode }, Reply::Opened { handle, attributes, .. }) if self.logs.has(*inode) => {
                self.record.handles.insert((mount, *handle), *inode);
                if at == AUDITOR {
                    self.clients[at].script.read_log(*handle, attributes.size);
                } else {
                    appender.opened(*handle, *inode, mode.append);
                }
            }
            (Call::Write { handle, .. }, Reply::Written { offset, length }) => {
                let log = self.record.handles.get(&(mount, *handle)).is_some_and(|inode| self.logs.has(*inode));
                if log {
                    self.logs.end = self.logs.end.max(offset + u64::from(*length));
                    self.stats.appends += 1;
                }
                return log;
            }
            _ => return false,
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_ranges_merge_and_a_size_past_a_gap_is_refused() {
        let (log, mut logs) = (InodeId(9), Logs::default());
        logs.stored.insert(log, BTreeMap::new());
        logs.store(log, LOG_START + 100, LOG_START + 200);
        assert!(logs.check_size(log, LOG_START).is_ok() && logs.check_size(log, LOG_START + 200).is_err());
        logs.store(log, LOG_START, LOG_START + 100);
        logs.store(log, LOG_START + 300, LOG_START + 400);
        assert_eq!(logs.stored[&log].len(), 2);
        assert!(logs.check_size(log, LOG_START + 200).is_ok() && logs.check_size(log, LOG_START + 201).is_err());
        logs.store(log, LOG_START + 150, LOG_START + 350);
        assert!(logs.check_size(log, LOG_START + 400).is_ok());
        assert!(logs.check_size(InodeId(8), 1 << 40).is_ok(), "no log");
    }
}
