//! Checks each log against the final content that the auditor read.
//!
//! * Every acknowledged append is present, whole, once, and after all appends that ended before it began.
//! * There are no gaps or foreign bytes between appends.
//! * Every earlier reader saw a prefix of the final content that includes all appends acknowledged by then.
//!
//! An unacknowledged append may be whole, partial or absent. So may one whose mount ended uncleanly before a flush.

use super::appends::{LOG_START, WORD, writer_of};
use super::record::CallRecord;
use super::{AUDITOR, Sim};
use bytes::Bytes;
use holdfast_client_core::{Call, Reply};
use holdfast_types::InodeId;
use std::collections::{BTreeMap, BTreeSet};

struct Append<'a> {
    record: &'a CallRecord,
    data: &'a Bytes,
    /// If the append must be present: the order of its reply or its replay, and its offset.
    acknowledged: Option<(u64, u64)>,
    /// A replay may have put it at a higher offset, behind other hosts' appends (P4).
    may_move: bool,
}

/// Length in bytes of the common prefix of two slices, rounded down to whole words.
fn common(one: &[u8], other: &[u8]) -> usize {
    one.as_chunks::<WORD>().0.iter().zip(other.as_chunks::<WORD>().0).take_while(|(a, b)| a == b).count() * WORD
}

impl Sim {
    pub(super) fn check_appends(&self) -> Result<(), String> {
        let mut appends: BTreeMap<InodeId, BTreeMap<u64, Append<'_>>> = BTreeMap::new();
        let mut reads: BTreeMap<InodeId, Vec<(&CallRecord, u64, u64, Bytes)>> = BTreeMap::new();
        let flushed = self.flushes();
        let replayed = self.replayed_logs();
        for (number, record) in self.record.calls.iter().enumerate() {
            let log = |handle| self.record.handles.get(&(record.mount, handle)).filter(|inode| self.logs.has(**inode));
            let result = record.returned.as_ref().map(|returned| (returned.order, &returned.result));
            match &record.call {
                Call::Write { handle, data, .. } => {
                    let Some(log) = log(*handle) else { continue };
                    let acknowledged = match result {
                        Some((order, Ok(Reply::Written { offset, .. }))) => {
                            self.kept_from((record.mount, *log), order, &flushed).map(|from| (from, *offset))
                        }
                        _ => None,
                    };
                    let session = self.record.mounts[record.mount].session;
                    let may_move = session.is_some_and(|session| replayed.contains(&(session, *log)));
                    let append = Append { record, data, acknowledged, may_move };
                    appends.entry(*log).or_default().insert(number as u64 + 1, append);
                }
                Call::Read { handle, offset, length, .. } => {
                    if let (Some(log), Some((_, Ok(Reply::Data(data))))) = (log(*handle), result) {
                        let read = (record, *offset, u64::from(*length), data.clone().into_bytes());
                        reads.entry(*log).or_default().push(read);
                    }
                }
                _ => {}
            }
        }
        let (none, snapshots) = (BTreeMap::new(), self.snapshots_read());
        for log in &self.logs.ready {
            let reads = reads.get(log).map_or(&[][..], Vec::as_slice);
            let appends = appends.get(log).unwrap_or(&none);
            if self.losses.has_hit(*log) {
                let end = self.losses.first_refused(*log).unwrap_or(u64::MAX);
                check_readable(reads, appends, end).map_err(|what| format!("log {log}: {what}"))?;
                continue;
            }
            let content = content(reads).ok_or_else(|| format!("log {log} was made durable and is gone"))?;
            check_records(&content, appends).map_err(|what| format!("log {log}: {what}"))?;
            for (record, offset, length, bytes) in reads.iter().filter(|(record, ..)| !self.may_show_less(record)) {
                check_read(&content, appends, (record.invoked, *offset, *length), bytes).map_err(|what| {
                    format!("log {log}, read by client {} at {}: {what}", record.client, record.invoked_at)
                })?;
            }
            for (id, moment, image) in &snapshots {
                let bytes = image.0.get(log).map_or(&[][..], |node| node.bytes(LOG_START, u64::MAX));
                check_read(&content, appends, (moment.orders.0, LOG_START, u64::MAX), bytes)
                    .map_err(|what| format!("log {log} in snapshot {id} of {}: {what}", moment.at))?;
            }
        }
        Ok(())
    }

    /// Whether a reader may have seen stale data, or data that never reached storage.
    fn may_show_less(&self, record: &CallRecord) -> bool {
        let mount = &self.record.mounts[record.mount];
        (mount.over && !mount.clean) || self.may_be_old(record)
    }
}

/// The content that the auditor read, from the first record on. The auditor may have started a second, incomplete pass.
fn content(reads: &[(&CallRecord, u64, u64, Bytes)]) -> Option<Vec<u8>> {
    let mut parts = reads.iter().filter(|(record, ..)| record.client == AUDITOR).peekable();
    parts.peek()?;
    let mut content = Vec::new();
    for (_, offset, _, bytes) in parts {
        let known = content.len().saturating_sub((offset - LOG_START) as usize);
        content.extend_from_slice(bytes.get(known..).unwrap_or_default());
    }
    Some(content)
}

/// Checks the acknowledged appends below `end` against the parts that the auditor could read, of a log with a lost block.
fn check_readable(
    reads: &[(&CallRecord, u64, u64, Bytes)],
    appends: &BTreeMap<u64, Append<'_>>,
    end: u64,
) -> Result<(), String> {
    for (number, append) in appends {
        let Some((_, start)) = append.acknowledged.filter(|_| !append.may_move) else { continue };
        let stop = start + append.data.len() as u64;
        for (_, offset, length, bytes) in reads.iter().filter(|(record, ..)| record.client == AUDITOR) {
            let (from, to) = (start.max(*offset), stop.min(offset + length));
            let within = |base: u64| (from - base) as usize..(to - base) as usize;
            if from < to && stop <= end && bytes.get(within(*offset)) != Some(&append.data[within(start)]) {
                return Err(format!("append {number} was acknowledged at {start}, but is not there"));
            }
        }
    }
    Ok(())
}

/// Checks a log's records from first to last.
fn check_records(content: &[u8], appends: &BTreeMap<u64, Append<'_>>) -> Result<(), String> {
    let mut seen = BTreeSet::new();
    let (mut at, mut begun) = (0, 0);
    while at < content.len() {
        let place = LOG_START + at as u64;
        let word = content.get(at..at + WORD).ok_or_else(|| format!("half a word at {place}"))?;
        let number = writer_of(word);
        let Some(append) = appends.get(&number) else {
            return Err(format!("no append wrote the word at {place}: {word:x?}"));
        };
        let length = common(&content[at..], append.data);
        let whole = length == append.data.len();
        if length < WORD || (!whole && append.acknowledged.is_some()) {
            return Err(format!("append {number} has only {length} of {} bytes at {place}", append.data.len()));
        }
        if !seen.insert(number) {
            return Err(format!("append {number} is duplicated at {place}"));
        }
        if let Some((order, offset)) = append.acknowledged {
            if place < offset || (place > offset && !append.may_move) {
                return Err(format!("append {number} is at {place}, but was acknowledged at {offset}"));
            }
            if order < begun {
                return Err(format!("append {number} at {place} ended before an append at a lower offset began"));
            }
        }
        begun = begun.max(append.record.invoked);
        at += length;
    }
    match appends.iter().find(|(number, append)| append.acknowledged.is_some() && !seen.contains(*number)) {
        Some((number, append)) => Err(format!(
            "append {number} by client {} at {} was acknowledged but is missing",
            append.record.client, append.record.invoked_at
        )),
        None => Ok(()),
    }
}

/// Checks that a read matches the final content and includes every append acknowledged before it.
fn check_read(
    content: &[u8],
    appends: &BTreeMap<u64, Append<'_>>,
    (invoked, offset, length): (u64, u64, u64),
    bytes: &[u8],
) -> Result<(), String> {
    let from = (offset - LOG_START) as usize;
    let there = content.get(from..).unwrap_or_default();
    let same = common(there, bytes);
    if same < bytes.len() {
        return Err(format!("{} bytes from {offset}, of which only {same} match the final content", bytes.len()));
    }
    let end = offset + bytes.len() as u64;
    if bytes.len() as u64 == length {
        return Ok(());
    }
    let missed = appends.iter().find(|(_, append)| {
        append.acknowledged.is_some_and(|(order, at)| order < invoked && at + append.data.len() as u64 > end)
    });
    match missed {
        Some((number, _)) => Err(format!("the read ends at {end}, though append {number} had been acknowledged")),
        None => Ok(()),
    }
}
