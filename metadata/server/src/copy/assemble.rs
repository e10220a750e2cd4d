//! Merges the bases and logs of copies into one metadata backup, which a restore then treats like any other.
//!
//! A log may be as large as its base, so its changes are sorted in a table on disk, not in memory.
//!
//! Invariant: the backup gets its end record only if every byte that it rests on has passed a checksum, and each table is
//! at the position that its manifest names.

use super::base::next_piece;
use super::log;
use crate::backup::{Head, Reader, Row, Writer};
use crate::format::NEWEST;
use holdfast_metadata_core::inspect;
use holdfast_store::{Batch, FjallConfig, FjallTable, KeyRange, MemoryTable, Table, View};
use holdfast_types::ShardId;
use holdfast_wire::metadata_copy::{Manifest, Part};
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::iter::Peekable;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// The first byte of a sorted change's value.
const REMOVED: u8 = 0;
const PRESENT: u8 = 1;

/// A copy, wherever it is.
pub trait Source {
    /// Its description.
    fn manifest(&self) -> &Manifest;

    /// Opens one of its files.
    ///
    /// # Errors
    /// Any I/O error.
    fn open(&self, part: Part) -> io::Result<Box<dyn Read + '_>>;
}

/// Why copies were not merged.
#[derive(Debug, thiserror::Error)]
pub enum AssembleError {
    /// A copy is damaged or cannot be read. Another one may do.
    #[error("the copy of metadata server {} is unusable: {reason}", .manifest.server.0)]
    Unusable {
        /// That copy's description.
        manifest: Box<Manifest>,
        /// What is wrong with it.
        reason: String,
    },
    /// The backup cannot be written.
    #[error("cannot write the restore's own copy: {0}")]
    Output(io::Error),
}

/// Writes a backup with the rows of shard 0 from `of_cluster`, and those of each shard of volumes from its copy in
/// `of_volumes`, which are ascending. It sorts in a directory beside `to`. Durable on return.
///
/// # Errors
/// [`AssembleError`]. The file is then no valid backup.
pub fn assemble(of_cluster: &dyn Source, of_volumes: &[&dyn Source], to: &Path) -> Result<(), AssembleError> {
    let mut head = Head::of_copy(of_cluster.manifest());
    for manifest in of_volumes.iter().map(|source| source.manifest()) {
        // The counters leap by the time since the oldest part.
        head.created = head.created.min(manifest.current_at);
        head.rows_format = head.rows_format.max(manifest.rows_format);
        if manifest.shard == ShardId::VOLUMES {
            head.at[1] = manifest.at[1];
        }
    }
    let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(to).map_err(output)?;
    let mut writer = Writer::begin(&file, &head).map_err(output)?;
    let scratch = to.with_extension("sorting");
    let shards = of_volumes.iter().map(|source| (source.manifest().shard, *source));
    for (shard, source) in std::iter::once((ShardId::CLUSTER, of_cluster)).chain(shards) {
        let _ = std::fs::remove_dir_all(&scratch);
        let merged = write_shard(shard, source, &scratch, &mut writer);
        let _ = std::fs::remove_dir_all(&scratch);
        merged?;
    }
    writer.finish().map_err(output)?;
    file.sync_all().map_err(output)
}

fn output(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> AssembleError {
    AssembleError::Output(io::Error::other(error))
}

fn unusable(source: &dyn Source, reason: impl ToString) -> AssembleError {
    AssembleError::Unusable { manifest: Box::new(source.manifest().clone()), reason: reason.to_string() }
}

fn write_shard(
    shard: ShardId,
    source: &dyn Source,
    scratch: &Path,
    writer: &mut Writer<&File>,
) -> Result<(), AssembleError> {
    if source.manifest().rows_format > NEWEST {
        return Err(unusable(source, "a newer release wrote it; restore with that release"));
    }
    let sorted = FjallTable::open(scratch, FjallConfig::default()).map_err(output)?;
    sort_log(shard, source, &sorted)?;
    let mut changes = sorted.range(KeyRange::all()).map(|change| change.map_err(output)).peekable();
    let mut base = base_rows(shard, source)?.peekable();
    let mut piece = next_piece(|| next_row(&mut base, &mut changes))?;
    // The row with the position has the lowest key.
    let first = MemoryTable::new();
    let mut batch = Batch::new();
    piece.iter().take(1).for_each(|(key, value)| batch.put(key.clone(), value.clone()));
    first.commit(batch).map_err(output)?;
    if inspect::applied(&first).map(|at| (at.index, at.term)) != Ok(source.manifest().at[shard.slot()]) {
        return Err(unusable(source, "its rows are not at the position that its manifest names"));
    }
    while !piece.is_empty() {
        writer.rows(shard, &piece).map_err(output)?;
        piece = next_piece(|| next_row(&mut base, &mut changes))?;
    }
    Ok(())
}

/// Puts the last change of each of a shard's rows into `sorted`.
fn sort_log(shard: ShardId, source: &dyn Source, sorted: &FjallTable) -> Result<(), AssembleError> {
    let Manifest { generation, log_bytes, .. } = *source.manifest();
    let mut input = BufReader::new(source.open(Part::Log).map_err(|error| unusable(source, error))?);
    let mut offset = 0;
    while offset < log_bytes {
        let record = log::read_record(&mut input, generation, &mut offset).map_err(|error| unusable(source, error))?;
        let mut rest = &record[..];
        let mut batch = Batch::new();
        while let Some(change) = log::next_change(&mut rest).filter(|change| !change.key.is_empty()) {
            if usize::from(change.table) == shard.slot() {
                let value = change.value.map_or(vec![REMOVED], |value| [&[PRESENT], value].concat());
                batch.put(change.key.to_vec(), value);
            }
        }
        if !rest.is_empty() {
            return Err(unusable(source, format!("its log cannot be decoded before byte {offset}")));
        }
        sorted.commit(batch).map_err(output)?;
    }
    Ok(())
}

/// A shard's rows in the base. Those of shard 0 come first, so their reader stops early.
fn base_rows(
    shard: ShardId,
    source: &dyn Source,
) -> Result<impl Iterator<Item = Result<Row, AssembleError>>, AssembleError> {
    let input = source.open(Part::Base).map_err(|error| unusable(source, error))?;
    let (mut reader, _) = Reader::open(BufReader::new(input)).map_err(|error| unusable(source, error))?;
    let mut rows = Vec::new().into_iter();
    Ok(std::iter::from_fn(move || {
        loop {
            if let Some(row) = rows.next() {
                return Some(Ok(row));
            }
            match reader.next_rows() {
                Ok(Some((found, next))) if found == shard => rows = next.into_iter(),
                Ok(Some((found, _))) if found < shard => {}
                Ok(Some(_) | None) => return None,
                Err(error) => return Some(Err(unusable(source, error))),
            }
        }
    }))
}

/// The next row of the base with the changes applied. Both are in the order of their keys.
fn next_row(
    base: &mut Peekable<impl Iterator<Item = Result<Row, AssembleError>>>,
    changes: &mut Peekable<impl Iterator<Item = Result<Row, AssembleError>>>,
) -> Result<Option<Row>, AssembleError> {
    loop {
        let is_unchanged = match (base.peek(), changes.peek()) {
            (Some(Err(_)), _) | (_, None) => true,
            (Some(Ok((key, _))), Some(Ok((changed, _)))) => key < changed,
            (None, Some(_)) | (Some(Ok(_)), Some(Err(_))) => false,
        };
        if is_unchanged {
            return base.next().transpose();
        }
        let (key, value) = changes.next().expect("it was peeked")?;
        base.next_if(|row| row.as_ref().is_ok_and(|(former, _)| *former == key));
        if value[0] == PRESENT {
            return Ok(Some((key, value.slice(1..))));
        }
    }
}
