//! Checks fjall's journals for damage that fjall would replay into a state that no sequence of commits produces.
//!
//! * A batch's checksum does not cover its sequence number. With a wrong number, the batch hides later writes to its
//!   keys, or earlier ones hide it. So the numbers must rise from batch to batch. That misses only a lowered number in
//!   the first batch of the oldest journal.
//! * fjall truncates a journal at the first entry that it cannot parse, and then replays the next journal. So only the
//!   newest journal may end early.
//!
//! This reads the framing of fjall's disk format 3, which fjall does not expose. It leaves checksums to fjall.

use super::errors::{damaged, failed};
use crate::table::StoreError;
use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

/// The first byte of the preallocated space after the last batch.
const UNUSED: u8 = 0;
const START: u8 = 1;
const ITEM: u8 = 2;
const END: u8 = 3;
/// The last bytes of a batch.
const TRAILER: [u8; 4] = *b"FJL\x03";

/// Checks the journals of a content directory, which need not exist.
///
/// # Errors
/// `Damaged` if replaying them would not give a prefix of the commits.
pub(super) fn check(content: &Path) -> Result<(), StoreError> {
    let journals = oldest_first(content).map_err(failed)?;
    let mut previous: Option<u64> = None;
    for (position, path) in journals.iter().enumerate() {
        let mut journal = match File::open(path) {
            Ok(file) => Journal(BufReader::new(file)),
            // Another process has the table open, which fjall will report.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(failed(error)),
        };
        loop {
            match journal.next_batch() {
                Ok(Some(number)) if previous.is_some_and(|previous| number <= previous) || number >> 63 == 1 => {
                    return Err(damaged(format!("{} has a commit with a wrong sequence number", path.display())));
                }
                Ok(Some(number)) => previous = Some(number),
                Ok(None) => break,
                Err(error) if !is_malformed(&error) => return Err(failed(error)),
                Err(_) if position + 1 == journals.len() => break,
                Err(_) => return Err(damaged(format!("{} has an unreadable commit", path.display()))),
            }
        }
    }
    Ok(())
}

fn oldest_first(content: &Path) -> io::Result<Vec<PathBuf>> {
    if !content.exists() {
        return Ok(Vec::new());
    }
    let mut journals: Vec<(u64, PathBuf)> = Vec::new();
    for entry in fs::read_dir(content)? {
        let entry = entry?;
        if let Some(number) = entry.file_name().to_str().and_then(|name| name.strip_suffix(".jnl")?.parse().ok()) {
            journals.push((number, entry.path()));
        }
    }
    journals.sort_unstable();
    Ok(journals.into_iter().map(|(_, path)| path).collect())
}

fn is_malformed(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
}

struct Journal(BufReader<File>);

impl Journal {
    /// Steps over one batch and returns its sequence number, or `None` after the last batch.
    fn next_batch(&mut self) -> io::Result<Option<u64>> {
        let mut tag = [UNUSED];
        if self.0.read(&mut tag)? == 0 || tag == [UNUSED] {
            return self.expect_no_batch().map(|()| None);
        }
        require(tag == [START])?;
        let items = u32::from_le_bytes(self.take()?);
        let number = u64::from_le_bytes(self.take()?);
        for _ in 0..items {
            self.skip_item()?;
        }
        require(self.take()? == [END])?;
        let _checksum: [u8; 8] = self.take()?;
        require(self.take()? == TRAILER)?;
        Ok(Some(number))
    }

    /// Tells unused space from a batch whose first byte was zeroed: the batch would count its items here.
    fn expect_no_batch(&mut self) -> io::Result<()> {
        let mut count = Vec::new();
        (&mut self.0).take(4).read_to_end(&mut count)?;
        require(count.iter().all(|byte| *byte == UNUSED))
    }

    fn skip_item(&mut self) -> io::Result<()> {
        let [tag, kind, compression] = self.take()?;
        // Tables write uncompressed values (0) and tombstones (1).
        require(tag == ITEM && kind <= 1 && compression == 0)?;
        let _keyspace: [u8; 8] = self.take()?;
        let key_bytes = u16::from_le_bytes(self.take()?);
        let value_bytes = u32::from_le_bytes(self.take()?);
        let stored_bytes = u32::from_le_bytes(self.take()?);
        require(stored_bytes == value_bytes)?;
        self.0.seek_relative(i64::from(key_bytes) + i64::from(stored_bytes))
    }

    fn take<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.0.read_exact(&mut bytes)?;
        Ok(bytes)
    }
}

fn require(is_well_formed: bool) -> io::Result<()> {
    if is_well_formed { Ok(()) } else { Err(io::ErrorKind::InvalidData.into()) }
}
