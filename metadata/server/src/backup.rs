//! The backup file format: a snapshot of the rows of all shards.
//!
//! ```text
//!  0        8        10       12
//! "HFBACKUP" format   0        records …                          all numbers little-endian
//!
//! a record:  0       1      4         8          12        16
//!           │ kind  │ 0    │ number  │ length   │ crc     │ payload │     number: 0, 1, 2 … in the file
//!           1 head   cluster, date, release, row format, server, confirmed, positions of shards 0 and 1  (codec)
//!           2 rows   shard u8 | count u32 | count times: key length u16 | value length u32 | key | value
//!           3 end    row counts of shard 0 and of the rest, BLAKE3 of every byte before this record      (codec)
//! ```
//! * The order is: head, the rows of each shard from 0 up, end. Rows are sorted by key, and nothing follows the end. A
//!   truncated file has no end record.
//! * A record's CRC covers its first twelve bytes and its payload, so damage is located before the record is used. The
//!   final digest proves that all records are present, unchanged and in order.
//! * Rows are unverified until the reader has seen the end. A caller that acts on them earlier must be able to undo
//!   that.

#[cfg(test)]
mod tests;

use bytes::Bytes;
use holdfast_types::limits::MESSAGE_BYTES_MAX;
use holdfast_types::shards::SHARDS_MAX;
use holdfast_types::{ClusterId, LogIndex, ServerId, ShardId, Term, Timestamp};
use holdfast_wire::codec;
use holdfast_wire::metadata_copy::Manifest;
use serde::{Deserialize, Serialize};
use std::io::{self, Read, Write};

const MAGIC: &[u8; 8] = b"HFBACKUP";
/// The file format version. Raise it when the layout changes.
pub const FORMAT: u16 = 1;
/// Bytes of a record before its payload.
const HEADER_BYTES: usize = 16;
/// Bytes of rows in one record, unless one row alone has more.
const RECORD_BYTES: usize = 1 << 20;
/// The largest valid record. The server sends its rows in messages, which bounds their size.
const RECORD_BYTES_MAX: u64 = 2 * MESSAGE_BYTES_MAX;

const KIND_HEAD: u8 = 1;
const KIND_ROWS: u8 = 2;
const KIND_END: u8 = 3;

/// Key and value.
pub type Row = (Bytes, Bytes);

/// The description of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    pub cluster: ClusterId,
    /// When the backup began, by the clock of the host that wrote it.
    pub created: Timestamp,
    /// The release that wrote it.
    pub release: String,
    /// Format of the rows, as in a server's IDENTITY.
    pub rows_format: u32,
    /// The server whose tables of shards 0 and 1 were copied.
    pub server: ServerId,
    /// Whether the leaders confirmed that it holds every change acknowledged before it began.
    pub confirmed: bool,
    /// The last log entry applied to the rows of those two. Each further shard has only its row with that position.
    pub at: [(LogIndex, Term); 2],
}

impl Head {
    /// The description of the rows in a server's copy on a data disk.
    pub(crate) fn of_copy(manifest: &Manifest) -> Self {
        let Manifest { cluster, server, rows_format, at, current_at, .. } = *manifest;
        let release = env!("CARGO_PKG_VERSION").into();
        Self { cluster, created: current_at, release, rows_format, server, confirmed: false, at }
    }
}

/// The size of a backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// Rows of shard 0, and of all other shards.
    pub rows: [u64; 2],
    /// Bytes of the file.
    pub bytes: u64,
}

/// The payload of the end record.
#[derive(Serialize, Deserialize)]
struct End {
    rows: [u64; 2],
    digest: [u8; 32],
}

/// Why a backup cannot be read. Any rows read before the error must be discarded.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// An I/O error.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The file is not a backup.
    #[error("this file is not a metadata backup; create one with `holdfast admin metadata backup`")]
    NoBackup,
    /// A newer release wrote it.
    #[error(
        "the backup has format {0}, which this release does not know: use the release that wrote it, or a newer one"
    )]
    Format(u16),
    /// The file is truncated.
    #[error("the backup is incomplete: it was cut off at byte {at}. Use another backup")]
    CutOff {
        /// Where it ends.
        at: u64,
    },
    /// The file is corrupt.
    #[error("the backup is damaged in the record at byte {at}: {what}. Use another backup")]
    Damaged {
        /// Where the record begins.
        at: u64,
        /// What is wrong with it.
        what: &'static str,
    },
}

/// Writes a backup, which is valid only after [`Writer::finish`].
pub struct Writer<W: Write> {
    out: W,
    digest: blake3::Hasher,
    number: u32,
    totals: Totals,
}

impl<W: Write> Writer<W> {
    /// Writes the file header and the head record.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn begin(out: W, head: &Head) -> io::Result<Self> {
        let mut writer = Self { out, digest: blake3::Hasher::new(), number: 0, totals: Totals::default() };
        let mut first = [0; 12];
        first[..8].copy_from_slice(MAGIC);
        first[8..10].copy_from_slice(&FORMAT.to_le_bytes());
        writer.put(&first)?;
        writer.record(KIND_HEAD, &codec::encode(head))?;
        Ok(writer)
    }

    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.digest.update(bytes);
        self.totals.bytes += bytes.len() as u64;
        self.out.write_all(bytes)
    }

    fn record(&mut self, kind: u8, payload: &[u8]) -> io::Result<()> {
        let mut header = [0; HEADER_BYTES];
        header[0] = kind;
        header[4..8].copy_from_slice(&self.number.to_le_bytes());
        let length = u32::try_from(payload.len()).map_err(io::Error::other)?;
        header[8..12].copy_from_slice(&length.to_le_bytes());
        let sum = crc(&header, payload);
        header[12..].copy_from_slice(&sum.to_le_bytes());
        self.number += 1;
        self.put(&header)?;
        self.put(payload)
    }

    /// Adds rows of a shard, in key order.
    ///
    /// # Errors
    /// Any I/O error.
    ///
    /// # Panics
    /// If a key is longer than tables allow.
    pub fn rows(&mut self, shard: ShardId, rows: &[Row]) -> io::Result<()> {
        let mut rest = rows;
        while !rest.is_empty() {
            let (payload, count) = first_record(shard, rest)?;
            self.record(KIND_ROWS, &payload)?;
            self.totals.rows[shard.slot()] += count as u64;
            rest = &rest[count..];
        }
        Ok(())
    }

    /// Writes the end record. The caller must sync the output to make it durable.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn finish(mut self) -> io::Result<(W, Totals)> {
        let end = End { rows: self.totals.rows, digest: *self.digest.finalize().as_bytes() };
        self.record(KIND_END, &codec::encode(&end))?;
        self.out.flush()?;
        Ok((self.out, self.totals))
    }
}

/// The payload of one record with the first of `rows`, and the number of rows in it.
fn first_record(shard: ShardId, rows: &[Row]) -> io::Result<(Vec<u8>, usize)> {
    let mut payload = vec![0; 5];
    let mut count = 0;
    for (key, value) in rows {
        if count > 0 && payload.len() + key.len() + value.len() > RECORD_BYTES {
            break;
        }
        let length = u16::try_from(key.len()).expect("a table's key is short enough");
        payload.extend_from_slice(&length.to_le_bytes());
        payload.extend_from_slice(&u32::try_from(value.len()).map_err(io::Error::other)?.to_le_bytes());
        payload.extend_from_slice(key);
        payload.extend_from_slice(value);
        count += 1;
    }
    payload[0] = shard.0 as u8;
    payload[1..5].copy_from_slice(&(count as u32).to_le_bytes());
    Ok((payload, count))
}

fn crc(header: &[u8; HEADER_BYTES], payload: &[u8]) -> u32 {
    let mut sum = crc32fast::Hasher::new();
    sum.update(&header[..12]);
    sum.update(payload);
    sum.finalize()
}

/// Reads and verifies a backup.
pub struct Reader<R: Read> {
    input: R,
    digest: blake3::Hasher,
    number: u32,
    at: u64,
    /// Shard and key of the last row.
    last: Option<(u8, Bytes)>,
    totals: Totals,
    ended: bool,
}

impl<R: Read> Reader<R> {
    /// Reads the file header and the head record.
    ///
    /// # Errors
    /// [`BackupError`]
    pub fn open(input: R) -> Result<(Self, Head), BackupError> {
        let totals = Totals::default();
        let mut reader =
            Self { input, digest: blake3::Hasher::new(), number: 0, at: 0, last: None, totals, ended: false };
        let mut first = [0; 12];
        let got = reader.fill(&mut first)?;
        if got < 8 || first[..8] != *MAGIC {
            return Err(BackupError::NoBackup);
        }
        if got < first.len() {
            return Err(BackupError::CutOff { at: reader.at });
        }
        let format = u16::from_le_bytes([first[8], first[9]]);
        if format != FORMAT || first[10..] != [0, 0] {
            return Err(BackupError::Format(format));
        }
        reader.digest.update(&first);
        let (at, kind, payload) = reader.record()?;
        if kind != KIND_HEAD {
            return Err(BackupError::Damaged { at, what: "it is not a backup header" });
        }
        let head = codec::decode(&payload);
        let head = head.map_err(|_| BackupError::Damaged { at, what: "its header cannot be decoded" })?;
        Ok((reader, head))
    }

    /// Reads the next batch of rows. Returns `None` once the end record has been verified.
    ///
    /// # Errors
    /// [`BackupError`]
    pub fn next_rows(&mut self) -> Result<Option<(ShardId, Vec<Row>)>, BackupError> {
        if self.ended {
            return Ok(None);
        }
        let before = self.digest.clone();
        let (at, kind, payload) = self.record()?;
        let damaged = |what| BackupError::Damaged { at, what };
        match kind {
            KIND_ROWS => {
                let (shard, rows) = decode_rows(&payload).ok_or_else(|| damaged("its rows cannot be decoded"))?;
                for (key, _) in &rows {
                    let place = (shard, key.clone());
                    if u32::from(shard) > SHARDS_MAX
                        || key.is_empty()
                        || self.last.as_ref().is_some_and(|last| *last >= place)
                    {
                        return Err(damaged("its rows are not in order"));
                    }
                    self.last = Some(place);
                }
                let shard = ShardId(shard.into());
                self.totals.rows[shard.slot()] += rows.len() as u64;
                Ok(Some((shard, rows)))
            }
            KIND_END => {
                let end: End = codec::decode(&payload).map_err(|_| damaged("its trailer cannot be decoded"))?;
                if end.digest != *before.finalize().as_bytes() || end.rows != self.totals.rows {
                    return Err(damaged("the preceding records do not match the trailer"));
                }
                if self.fill(&mut [0])? > 0 {
                    return Err(damaged("data follows the trailer"));
                }
                self.ended = true;
                Ok(None)
            }
            _ => Err(damaged("it is of an unknown kind")),
        }
    }

    /// The rows and bytes read so far.
    pub fn totals(&self) -> Totals {
        Totals { bytes: self.at, ..self.totals }
    }

    /// Reads until the buffer is full or the input ends. Returns the number of bytes read.
    fn fill(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut got = 0;
        while got < buffer.len() {
            match self.input.read(&mut buffer[got..]) {
                Ok(0) => break,
                Ok(count) => got += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        self.at += got as u64;
        Ok(got)
    }

    /// Reads the next record. Returns its offset, kind and payload.
    fn record(&mut self) -> Result<(u64, u8, Vec<u8>), BackupError> {
        let at = self.at;
        let damaged = |what| BackupError::Damaged { at, what };
        let mut header = [0; HEADER_BYTES];
        if self.fill(&mut header)? < HEADER_BYTES {
            return Err(BackupError::CutOff { at: self.at });
        }
        let word =
            |from: usize| u32::from_le_bytes([header[from], header[from + 1], header[from + 2], header[from + 3]]);
        let number = word(4);
        let length = word(8);
        let sum = word(12);
        if u64::from(length) > RECORD_BYTES_MAX {
            return Err(damaged("it exceeds the maximum record length"));
        }
        // Grow the buffer while reading, so that a corrupt length cannot allocate more than the file holds.
        let mut payload = Vec::new();
        let got = self.input.by_ref().take(length.into()).read_to_end(&mut payload)?;
        self.at += got as u64;
        if got < length as usize {
            return Err(BackupError::CutOff { at: self.at });
        }
        if crc(&header, &payload) != sum {
            return Err(damaged("its checksum does not match"));
        }
        if number != self.number || header[1..4] != [0; 3] {
            return Err(damaged("it is out of sequence"));
        }
        self.number += 1;
        self.digest.update(&header);
        self.digest.update(&payload);
        Ok((at, header[0], payload))
    }
}

fn decode_rows(payload: &[u8]) -> Option<(u8, Vec<Row>)> {
    let (&shard, rest) = payload.split_first()?;
    let (count, mut rest) = rest.split_first_chunk::<4>()?;
    let mut rows = Vec::new();
    for _ in 0..u32::from_le_bytes(*count) {
        let (key, after) = rest.split_first_chunk::<2>()?;
        let (value, after) = after.split_first_chunk::<4>()?;
        let key = usize::from(u16::from_le_bytes(*key));
        let value = u32::from_le_bytes(*value) as usize;
        if after.len() < key.checked_add(value)? {
            return None;
        }
        let (row, after) = after.split_at(key + value);
        rows.push((Bytes::copy_from_slice(&row[..key]), Bytes::copy_from_slice(&row[key..])));
        rest = after;
    }
    (rest.is_empty() && !rows.is_empty()).then_some((shard, rows))
}
