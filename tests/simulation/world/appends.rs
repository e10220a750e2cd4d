//! Logs that several clients append to (`O_APPEND`): who makes one, what its records look like, how far it may be said to be long.
//!
//! A log begins with a hole up to just before the end of its first chunk: its records cross that. After some records another one is made.
//! A record is a run of words; each names the call that wrote it and how many words follow.

use super::{AUDITOR, Sim};
use bytes::Bytes;
use holdfast_client_core::{Call, HandleId, OpenMode, Reply};
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::prng::Prng;
use holdfast_types::{FileName, InodeId};
use holdfast_wire::namespace::{Mutation, NewNode, SetAttributes};
use std::collections::BTreeMap;

/// Where a log's first record begins.
pub(super) const LOG_START: u64 = CHUNK_BYTES - (6 << 10);
/// What the names of logs begin with.
const LOG_NAME: &[u8] = b"log";
/// Appends after which another log is made. By eye: a chunk's end is crossed once in each.
const RECORDS: u32 = 24;
/// Bytes of a word.
pub(super) const WORD: usize = 8;
/// Bits of a word that say how many follow.
const LEFT_BITS: u32 = 20;

/// The record of a call, by its number.
fn record(number: u64, words: u64) -> Bytes {
    (0..words).rev().flat_map(|left| (number << LEFT_BITS | left).to_le_bytes()).collect::<Vec<u8>>().into()
}

/// Which call has written a word.
pub(super) fn writer_of(word: &[u8]) -> u64 {
    u64::from_le_bytes(word.try_into().expect("a word")) >> LEFT_BITS
}

/// Whether a name is a log's: scripts leave those alone.
pub(super) fn is_log_name(name: &FileName) -> bool {
    name.as_bytes().starts_with(LOG_NAME)
}

/// The logs of a run.
#[derive(Debug, Default)]
pub(super) struct Logs {
    /// Of each, the bytes that storage has said it has, where they end by where they begin.
    pub(super) stored: BTreeMap<InodeId, BTreeMap<u64, u64>>,
    /// Those that were made durable.
    pub(super) ready: Vec<InodeId>,
    /// Which mount makes the next one.
    maker: Option<usize>,
    made: u32,
    /// Appends to the last one, and the end of what was told to be written there.
    records: u32,
    end: u64,
}

impl Logs {
    pub(super) fn has(&self, inode: InodeId) -> bool {
        self.stored.contains_key(&inode)
    }

    /// Storage has said that it has some bytes.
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

    /// Where the first byte of a log is that storage has not said to have.
    fn unbroken_end(&self, inode: InodeId) -> Option<u64> {
        let ranges = self.stored.get(&inode)?;
        let first = ranges.range(..=LOG_START).next_back().map(|(_, end)| *end);
        Some(first.unwrap_or(LOG_START).max(LOG_START))
    }

    /// The service is about to be told something: never that a log is longer than to where all appends are finished.
    pub(super) fn check_told(&self, mutation: &Mutation) -> Result<(), String> {
        match mutation {
            Mutation::Publish { inode, size, .. } => self.check_size(*inode, *size),
            _ => Ok(()),
        }
    }

    fn check_size(&self, inode: InodeId, size: u64) -> Result<(), String> {
        match self.unbroken_end(inode) {
            Some(end) if size > end => {
                Err(format!("{inode} is said to have {size} bytes while what was appended at {end} is not there yet"))
            }
            _ => Ok(()),
        }
    }
}

/// What a client has open of logs.
#[derive(Debug, Default)]
pub(super) struct Appender {
    writes: Option<(HandleId, InodeId)>,
    reads: Option<(HandleId, InodeId)>,
    /// To be closed.
    over: Vec<HandleId>,
    /// The next step of making a log.
    step: Option<Call>,
    /// So many more calls are likely to be about logs as well: appends of one client meet.
    more: u32,
}

impl Appender {
    /// A log is open.
    fn opened(&mut self, handle: HandleId, inode: InodeId, append: bool) {
        let place = if append { &mut self.writes } else { &mut self.reads };
        self.over.extend(place.replace((handle, inode)).map(|(older, _)| older));
    }

    /// Closes what is no more of use.
    fn close(&mut self, log: InodeId) -> Option<HandleId> {
        for place in [&mut self.writes, &mut self.reads] {
            self.over.extend(place.take_if(|(_, inode)| *inode != log).map(|(handle, _)| handle));
        }
        self.over.pop()
    }
}

/// Mostly short; some are longer than what goes in one request.
fn draw_words(prng: &mut Prng) -> u64 {
    if prng.chance(1, 25) { prng.between(8_200, 9_000) } else { prng.between(1, 250) }
}

impl Sim {
    /// What a client does about logs, if it is to do anything. `number` names the record that the call will have.
    pub(super) fn draw_log(&mut self, at: usize, number: u64) -> Option<Call> {
        let mount = self.clients[at].mount.as_ref()?.number;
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
        let Some(log) = self.logs.ready.last().copied().filter(|_| self.logs.records < RECORDS) else {
            return self.make_log(mount);
        };
        if let Some(handle) = appender.close(log) {
            return Some(Call::Release { handle });
        }
        if prng.chance(1, 5) {
            let Some((handle, _)) = appender.reads else {
                return Some(Call::Open { inode: log, mode: OpenMode::default() });
            };
            let words = (self.logs.end.max(LOG_START) - LOG_START) / WORD as u64;
            let offset = LOG_START + prng.below(words + 1) * WORD as u64;
            return Some(Call::Read { handle, offset, length: prng.between(1, 8_000) as u32 * WORD as u32 });
        }
        let Some((handle, _)) = appender.writes else {
            return Some(Call::Open {
                inode: log,
                mode: OpenMode { write: true, append: true, ..OpenMode::default() },
            });
        };
        if prng.chance(1, 12) {
            // Who is left may have it to himself then.
            appender.writes = None;
            return Some(Call::Release { handle });
        }
        self.logs.records += 1;
        let data = record(number + 1, draw_words(prng));
        Some(Call::Write { handle, offset: 0, data, clear_set_ids: false })
    }

    /// The first step of another log, if nobody is at it.
    fn make_log(&mut self, mount: usize) -> Option<Call> {
        if self.logs.maker.is_some_and(|maker| !self.record.mounts[maker].over && maker != mount) {
            return None;
        }
        (self.logs.maker, self.logs.made) = (Some(mount), self.logs.made + 1);
        let name = [LOG_NAME, self.logs.made.to_string().as_bytes()].concat();
        Some(Call::Create {
            parent: InodeId::ROOT,
            name: FileName::new(&name).expect("a good name"),
            node: NewNode::File,
            mode: 0o644,
            umask: 0,
            uid: 0,
            gid: 0,
            exclusive: true,
            open: None,
        })
    }

    /// A call has succeeded. Returns whether it was about a log: scripts know nothing of those.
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
    fn what_is_stored_is_joined_and_a_size_beyond_a_gap_is_refused() {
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
