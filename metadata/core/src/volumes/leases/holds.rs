//! Which files a mutation takes, and which sessions hold them. `takings.rs` decides what follows from that.
//!
//! Invariant: a hold does not end with a lease. A session holds a file while it has it open for writing, locked, or open
//! under the policy `exclusive`, and while it may have buffered changes to it.

use super::conflicts::ANY_WRITER;
use super::queue::{MutationRequest, Sender};
use super::table::LeaseTable;
use super::takings::{Effect, Take};
use super::view::{Place, View};
use crate::command::Act;
use crate::error::Applied;
use crate::ops::{find_inode, policy};
use crate::tables::entry::{self, EntryRow};
use crate::tables::mark;
use crate::volumes::takings::act_of_commit;
use holdfast_types::{InjectedBug, InodeId, SessionId};
use holdfast_wire::lease::FileUse;
use holdfast_wire::level::Feature;
use holdfast_wire::namespace::{FileKind, Mutation, RenameMode};
use holdfast_wire::open::OpenRule;
use holdfast_wire::touches::{Target, Touch};

/// The files that a mutation changes, other than by asynchronous operations and batches, which need write leases.
pub(super) fn taken_by(view: &View<'_>, request: &MutationRequest) -> Vec<Take> {
    let taker = request.session;
    let Some((volume, mutation)) = view.shared_volume_of(taker).zip(request.mutation()) else { return Vec::new() };
    let take = |inode: InodeId, effect| Take { taker, place: Place { volume, inode }, effect };
    let bytes = |inode: &InodeId, act| vec![take(*inode, Effect::Bytes(act))];
    match mutation {
        Mutation::Reserve { inode, .. } | Mutation::Count { inode, .. } if request.sender == Sender::Asks => {
            bytes(inode, Act::Change)
        }
        Mutation::Reserve { inode, .. } | Mutation::TakeTurn { inode, end: Some(_) } => bytes(inode, Act::Append),
        Mutation::TakeFile { inode, terms } => match terms.usage {
            FileUse::Read => Vec::new(),
            FileUse::Append => bytes(inode, Act::Append),
            FileUse::Change | FileUse::Buffer => bytes(inode, Act::Change),
        },
        Mutation::Count { inode, count } => {
            bytes(inode, if count.freed.is_empty() { Act::Extend } else { Act::Change })
        }
        Mutation::CommitSize { .. } | Mutation::CommitAndClose(_) => {
            let act = |commit| view.read(|txn| act_of_commit(txn, volume, &commit)).ok().flatten();
            mutation.size_commits().filter_map(|commit| Some(take(commit.inode, Effect::Bytes(act(commit)?)))).collect()
        }
        Mutation::CommitSizes { .. } => Vec::new(),
        Mutation::Regain(regain) | Mutation::RegainShared(regain, _) => {
            let is_written = |inode: &&InodeId| view.machine().has_other_writer(taker, volume, **inode);
            let changed = regain.written.iter().chain(regain.inodes.iter().filter(is_written)).copied();
            let removed = regain.entries.iter().filter_map(|(parent, name)| view.lookup(volume, *parent, name));
            changed.chain(removed).map(|inode| take(inode, Effect::Replay)).collect()
        }
        _ => {
            let effect = |(target, used): (Target<'_>, Touch<'_>)| {
                let effect = match used {
                    Touch::Unlink if is_refused_target(mutation, target) => return None,
                    _ if used.changes_inode() => Effect::Inode,
                    _ => return None,
                };
                Some(take(view.resolve(volume, target)?, effect))
            };
            mutation.touches().into_iter().filter_map(effect).collect()
        }
    }
}

/// The directories that a mutation gives another path.
pub(super) fn moved_directories(view: &View<'_>, request: &MutationRequest) -> Vec<Place> {
    let Some(Mutation::Rename { from_parent, from_name, to_parent, to_name, mode, .. }) = request.mutation() else {
        return Vec::new();
    };
    let volume = view.shared_volume_of(request.session);
    let Some(volume) = volume.filter(|_| view.machine().level().has(Feature::DirectoryTakings)) else {
        return Vec::new();
    };
    // Applying the mutation reports an unreadable table.
    let find =
        |parent, name| view.read(|txn| txn.get::<EntryRow>(&entry::key(volume, parent, name))).unwrap_or_default();
    let moved = match (find(*from_parent, from_name), find(*to_parent, to_name)) {
        (Some(source), Some(target)) if source.inode == target.inode || mode.refuses_target() => Vec::new(),
        (Some(source), Some(target)) if *mode == RenameMode::Exchange => vec![source, target],
        (source, _) => Vec::from_iter(source),
    };
    let directories = moved.into_iter().filter(|entry| entry.kind == FileKind::Directory);
    directories.map(|entry| Place { volume, inode: entry.inode }).collect()
}

/// Whether a rename fails if this target exists.
fn is_refused_target(mutation: &Mutation, target: Target<'_>) -> bool {
    matches!(mutation, Mutation::Rename { to_parent, to_name, mode, .. }
        if mode.refuses_target() && target == Target::Entry(*to_parent, to_name))
}

/// Whether the taker changes bytes under its own lease. It asked before the grant, and its release waits for nobody.
pub(super) fn is_leased(view: &View<'_>, table: &LeaseTable, take: Take) -> bool {
    matches!(take.effect, Effect::Bytes(_))
        && table.holder(view, take.place, ANY_WRITER).is_some_and(|lease| lease.session == take.taker)
}

/// The sessions, other than the taker, that hold a file.
pub(super) fn holders(view: &View<'_>, table: &LeaseTable, take: Take) -> Vec<SessionId> {
    if view.config.bugs.has(InjectedBug::TakenWithoutAsking) {
        return Vec::new();
    }
    let Place { volume, inode } = take.place;
    let mut holders: Vec<SessionId> = view.machine().writers_and_lockers(volume, inode).collect();
    holders.extend(table.holder(view, take.place, ANY_WRITER).map(|lease| lease.session));
    if take.effect == Effect::Inode {
        // No other session can have opened such a file to change its bytes.
        holders.extend(exclusive_openers(view, take.place));
    }
    holders.retain(|holder| *holder != take.taker);
    holders.sort_unstable();
    holders.dedup();
    holders
}

fn exclusive_openers(view: &View<'_>, Place { volume, inode }: Place) -> Vec<SessionId> {
    let openers: Applied<_> = view.read(|txn| {
        let openers = txn.rows_of_inode(mark::openers(volume, inode), usize::MAX)?;
        let is_exclusive = || -> Applied<bool> {
            let row = find_inode(txn, volume, inode)?;
            Ok(row.kind == FileKind::File && policy(txn, volume, &row)?.rule == OpenRule::Exclusive)
        };
        Ok(if !openers.is_empty() && is_exclusive()? { openers } else { Vec::new() })
    });
    // Applying the mutation reports a missing inode or an unreadable table.
    openers.unwrap_or_default().iter().map(|(key, _)| mark::opener_in(key)).collect()
}
