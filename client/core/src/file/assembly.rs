//! Assembles a range of a file from memory and from storage's replies.

use crate::call::{Data, Reply};
use bytes::Bytes;
use std::collections::BTreeMap;

static ZEROS: [u8; 64 * 1024] = [0; 64 * 1024];

/// What a range has become.
pub(crate) enum Content {
    Zeros,
    /// From this offset on.
    Bytes(u64, Bytes),
}

/// A range that is being put together.
pub(crate) struct Assembly {
    pub start: u64,
    pub end: u64,
    pub parts: BTreeMap<u64, Bytes>,
}

impl Assembly {
    /// Ranges still missing, in order.
    pub fn gaps(&self) -> Vec<(u64, u64)> {
        let mut gaps = Vec::new();
        let mut at = self.start;
        for (start, bytes) in &self.parts {
            if at < *start {
                gaps.push((at, *start));
            }
            at = start + bytes.len() as u64;
        }
        if at < self.end {
            gaps.push((at, self.end));
        }
        gaps
    }

    pub fn put(&mut self, at: u64, bytes: Bytes) {
        self.parts.insert(at, bytes);
    }

    /// Overwrites a part of the range.
    pub fn replace(&mut self, start: u64, end: u64, content: &Content) {
        let start = start.max(self.start);
        let end = end.min(self.end);
        if start >= end {
            return;
        }
        let first = self.parts.range(..=start).next_back().map_or(start, |(at, _)| *at);
        let met: Vec<u64> = self.parts.range(first..end).map(|(at, _)| *at).collect();
        for at in met {
            let Some(bytes) = self.parts.remove(&at) else { continue };
            let to = at + bytes.len() as u64;
            if at < start {
                self.put(at, bytes.slice(..(start.min(to) - at) as usize));
            }
            if to > end {
                self.put(end.max(at), bytes.slice((end.max(at) - at) as usize..));
            }
        }
        match content {
            Content::Zeros => self.put_zeros(start, end),
            Content::Bytes(at, bytes) => self.put(start, bytes.slice((start - at) as usize..(end - at) as usize)),
        }
    }

    pub fn put_zeros(&mut self, start: u64, end: u64) {
        let mut at = start;
        while at < end {
            let take = (end - at).min(ZEROS.len() as u64);
            self.put(at, Bytes::from_static(&ZEROS[..take as usize]));
            at += take;
        }
    }

    pub fn reply(self) -> Reply {
        Reply::Data(Data { pieces: self.parts.into_values().collect() })
    }
}

/// The parts of a range, cut to it.
pub(crate) fn slices(parts: &BTreeMap<u64, Bytes>, start: u64, end: u64) -> Vec<(u64, Bytes)> {
    if start >= end {
        return Vec::new();
    }
    let first = parts.range(..=start).next_back().map_or(start, |(at, _)| *at);
    let cut = |(at, bytes): (&u64, &Bytes)| {
        let from = start.max(*at);
        let to = end.min(at + bytes.len() as u64);
        (from < to).then(|| (from, bytes.slice((from - at) as usize..(to - at) as usize)))
    };
    parts.range(first..end).filter_map(cut).collect()
}

/// What of a range is in none of `holes`.
pub(crate) fn complement(start: u64, end: u64, mut holes: Vec<(u64, u64)>) -> Vec<(u64, u64)> {
    holes.sort_unstable();
    let mut rest = Vec::new();
    let mut at = start;
    for (from, to) in holes {
        if at < from {
            rest.push((at, from));
        }
        at = at.max(to);
    }
    if at < end {
        rest.push((at, end));
    }
    rest
}
