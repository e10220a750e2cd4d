//! Reads.

use super::obstacles::held_by;
use super::xattr::check_name;
use super::{find_inode, obstacles, policy};
use crate::error::{Applied, Fail};
use crate::tables::entry::{self, CookieRow, EntryRow};
use crate::tables::volume::{self, VolumeRow};
use crate::tables::{lease, mark};
use crate::txn::{Txn, decode};
use bytes::Bytes;
use holdfast_types::{InodeId, SessionId, VolumeId};
use holdfast_wire::growth::Growth;
use holdfast_wire::guard::Intent;
use holdfast_wire::namespace::{DirectoryEntry, FileKind, NamespaceError, Outcome, Query, VolumeUsage};
use holdfast_wire::open::{HELD_BY_XATTR, OWN_OPEN_XATTR, XATTR_PREFIX};
use holdfast_wire::peer::PoolSpace;

/// Maximum entries in one answer.
const DIRECTORY_LIMIT_MAX: u32 = 10_000;
/// The inode limit reported for a volume that has none of its own.
const INODES_MAX: u64 = 1_000_000_000;

/// Answers a query of a session's volume.
pub(crate) fn answer(
    txn: &Txn<'_>,
    volume: VolumeId,
    session: SessionId,
    query: &Query,
    pool: PoolSpace,
    pool_share: u64,
) -> Applied<Outcome> {
    match query {
        Query::Lookup { parent, name } => {
            if find_inode(txn, volume, *parent)?.kind != FileKind::Directory {
                return Err(NamespaceError::NotDirectory.into());
            }
            let row: EntryRow = txn.get(&entry::key(volume, *parent, name))?.ok_or(NamespaceError::NotFound)?;
            let attributes = named(txn, volume, row.inode)?.attributes(row.inode, session);
            Ok(Outcome::Entry { attributes })
        }
        Query::GetAttributes { inode } | Query::Take { inode } | Query::Reread { inode } => {
            let attributes = find_inode(txn, volume, *inode)?.attributes(*inode, session);
            Ok(Outcome::Attributes { attributes })
        }
        Query::AwaitTrim { inode } => {
            let row = find_inode(txn, volume, *inode)?;
            if row.trim.is_some() {
                return Err(Fail::Wait);
            }
            Ok(Outcome::Attributes { attributes: row.attributes(*inode, session) })
        }
        Query::AwaitOpen { inode, access, .. } => await_access(txn, volume, *inode, session, Intent::Open(*access)),
        Query::AwaitAccess { inode, intent, .. } => await_access(txn, volume, *inode, session, *intent),
        Query::TestLock { inode, lock } => super::lock::test(txn, volume, *inode, session, lock),
        Query::AwaitLock { inode, lock } => match super::lock::test(txn, volume, *inode, session, lock)? {
            Outcome::Conflict(Some(_)) => Err(Fail::Wait),
            _ => Ok(Outcome::Done),
        },
        Query::ReadDirectory { inode, after, limit, plus } => {
            directory(txn, volume, session, *inode, *after, *limit, *plus)
        }
        Query::ReadLink { inode } => {
            if find_inode(txn, volume, *inode)?.kind != FileKind::Symlink {
                return Err(NamespaceError::Invalid.into());
            }
            let target = txn.get_raw(&mark::symlink(volume, *inode))?;
            target.map(Outcome::Bytes).ok_or_else(|| Fail::Broken(format!("{volume}: symlink {inode} has no target")))
        }
        Query::GetXattr { inode, name } => {
            check_name(name)?;
            let row = find_inode(txn, volume, *inode)?;
            if name[..] == *OWN_OPEN_XATTR {
                let own = row.open.filter(|_| matches!(row.kind, FileKind::File | FileKind::Directory));
                return Ok(Outcome::Bytes(own.ok_or(NamespaceError::NoAttribute)?.to_own_attribute().into()));
            }
            if name[..] == *HELD_BY_XATTR {
                return Ok(Outcome::Bytes(held_by(txn, volume, *inode, session)?.into()));
            }
            if name.starts_with(XATTR_PREFIX) {
                let may = matches!(row.kind, FileKind::File | FileKind::Directory);
                let value = policy(txn, volume, &row)?.attribute(name).filter(|_| may);
                return Ok(Outcome::Bytes(value.ok_or(NamespaceError::NoAttribute)?.into()));
            }
            let value = txn.get_raw(&mark::xattr(volume, *inode, name))?.ok_or(NamespaceError::NoAttribute)?;
            Ok(Outcome::Bytes(value))
        }
        Query::ListXattrs { inode } => {
            find_inode(txn, volume, *inode)?;
            let rows = txn.rows_of_inode(mark::xattrs(volume, *inode), usize::MAX)?;
            Ok(Outcome::Names(rows.iter().map(|(key, _)| Bytes::copy_from_slice(mark::xattr_name(key))).collect()))
        }
        Query::Peek(peek) => answer(txn, volume, session, &peek.query(), pool, pool_share),
        Query::StatVolume => usage(txn, volume, pool, pool_share),
        Query::LocksRecorded { .. } | Query::Flushed { .. } | Query::Paused { .. } => Ok(Outcome::Done),
        // The leader answers these from its memory.
        Query::AwaitGrowth { .. } => Ok(Outcome::Grown(Growth::default())),
        Query::AwaitChanges { .. } | Query::AwaitChangesOf { .. } | Query::ReportWrites(_) => Ok(Outcome::Done),
        Query::Spent(_) => Ok(Outcome::Allowed(holdfast_wire::rates::Allowance::new())),
        // It concerns sessions, so `volumes` answers it.
        Query::Revalidate { .. } => Err(NamespaceError::Invalid.into()),
        Query::ListLeases => {
            let rows = txn.prefix(lease::all_of(session), usize::MAX)?;
            // A new worker would take a turn for a whole write lease. Its journal has the turns that it needs.
            let whole = rows.iter().filter(|(_, value)| value != lease::APPENDS_ONLY);
            Ok(Outcome::Leases(whole.map(|(key, _)| mark::volume_and_inode(key).1).collect()))
        }
    }
}

fn usage(txn: &Txn<'_>, volume: VolumeId, pool: PoolSpace, pool_share: u64) -> Applied<Outcome> {
    let row: Option<VolumeRow> = txn.get(&volume::key(volume))?;
    let row = row.ok_or_else(|| Fail::Broken(format!("{volume} has no row")))?;
    let bytes_used = u64::try_from(row.bytes_used).unwrap_or(u64::MAX);
    let limit = row.record.bytes_max.map(|limit| limit.max(bytes_used));
    let bytes_free = limit.map_or(pool.free, |limit| limit - bytes_used);
    Ok(Outcome::Usage(VolumeUsage {
        bytes_used,
        inodes_used: row.inodes_used,
        bytes_max: limit.unwrap_or(pool.total),
        bytes_free,
        bytes_available: bytes_free.min(pool.available),
        inodes_max: row.record.inodes_max.unwrap_or(INODES_MAX),
        pool_share,
    }))
}

fn named(txn: &Txn<'_>, volume: VolumeId, inode: InodeId) -> Applied<super::InodeRow> {
    let row = txn.get(&super::inode::key(volume, inode))?;
    row.ok_or_else(|| Fail::Broken(format!("{volume}: an entry names {inode}, which is missing")))
}

fn await_access(
    txn: &Txn<'_>,
    volume: VolumeId,
    inode: InodeId,
    session: SessionId,
    intent: Intent,
) -> Applied<Outcome> {
    if obstacles(txn, volume, inode, session, intent)?.is_empty() { Ok(Outcome::Done) } else { Err(Fail::Wait) }
}

fn directory(
    txn: &Txn<'_>,
    volume: VolumeId,
    session: SessionId,
    inode: InodeId,
    after: u64,
    limit: u32,
    plus: bool,
) -> Applied<Outcome> {
    let row = find_inode(txn, volume, inode)?;
    if row.kind != FileKind::Directory {
        return Err(NamespaceError::NotDirectory.into());
    }
    let limit = limit.clamp(1, DIRECTORY_LIMIT_MAX) as usize;
    let from = entry::cookie_key(volume, inode, after);
    // Read one extra row to find out whether the listing ends here.
    let mut rows = txn.prefix_after(entry::cookie_prefix(volume, inode), from, limit + 1)?;
    let end = rows.len() <= limit;
    rows.truncate(limit);
    let mut entries = Vec::with_capacity(rows.len());
    for (key, value) in rows {
        let CookieRow { name, inode, kind } = decode(&key, &value)?;
        let attributes = if plus { Some(named(txn, volume, inode)?.attributes(inode, session).into()) } else { None };
        entries.push(DirectoryEntry { name, inode, kind, cookie: crate::tables::number_at(&key, 2), attributes });
    }
    Ok(Outcome::Directory { entries, end, parent: row.parent })
}
