//! Answers a change of names or attributes locally, under write leases on all that it changes, and commits it later.

use crate::call::CallId;
use crate::effect::Notice;
use crate::error::ClientError;
use crate::file::{File, Files, MountLosses};
use crate::journal::{CachedReply, Counter, Journal};
use crate::namespace::{Changed, CommittedBatch, Create, NameCache, Predictor, Staging, learn, provisional};
use crate::ops::caching::cache;
use crate::ops::ordering::{barriers, order, stage, sync};
use crate::ops::state::context::{Context, FileData, PendingWrites};
use crate::ops::state::purpose::Purpose;
use crate::ops::state::requester::Requester;
use crate::recovery_journal::{Key, Kind};
use crate::sink::Timer;
use holdfast_types::{InodeId, LogIndex, check};
use holdfast_wire::acl::Acl;
use holdfast_wire::async_ops::{AsyncOp, BOUND_FIRST};
use holdfast_wire::lease::Rights;
use holdfast_wire::namespace::{Mutation, NewNode, Outcome};
use holdfast_wire::open::Access;

/// Returns the outcome if the mutation is now an asynchronous operation. Otherwise the caller sends it.
pub(in crate::ops) fn try_answer(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    staging: &mut Staging,
    id: CallId,
    mutation: &Mutation,
) -> Option<Outcome> {
    if cx.config.read_only || cx.log.len() >= cx.config.async_ops_max || cx.is_recovering() {
        return None;
    }
    if check!("a name that may be a lock waits for its commit", may_take_contested_lock(cx, mutation))
        || check!("the leader decides the rename of a directory", moves_seen_directory(cx, mutation))
    {
        return None;
    }
    let now = cx.now();
    let changed = Changed::by(mutation, cx.names);
    let is_leased = cx.leases.can_inherit() && changed.all().all(|inode| cx.leases.may(inode, Rights::CHANGE, now));
    let mut change = is_leased.then(|| AsyncOp { stamp: cx.stamp(), inode: InodeId(0), mutation: mutation.clone() })?;
    let outcome = predict(cx, &data.files, &mut change)?;
    let mut inodes: Vec<InodeId> = changed.all().chain(outcome.attributes().map(|shown| shown.inode)).collect();
    inodes.sort_unstable();
    inodes.dedup();
    // A removal drops the file's bytes, which a replay of its rename or an absent host may need.
    let is_needed = |inode| staging.is_required(inode) || data.files.get(inode).is_some_and(File::must_outlive_removal);
    // The size commit of a closed file would wait for such an operation. A removal needs none, if it may drop the bytes.
    let is_dropped = |inode| barriers::removed_by(&outcome) == Some(inode) && cx.closes.is_last(inode, cx.log.newest());
    let follows_close = |inode: &InodeId| cx.closes.position_of(*inode).is_some() && !is_dropped(*inode);
    if check!("a removal waits for bytes that a replay needs", barriers::removed_by(&outcome).is_some_and(is_needed))
        || check!(
            "no operation queues behind a latch that waits for it",
            !barriers::may_queue(cx.barriers, mutation, &outcome, &inodes)
        )
        || check!("no operation queues behind its file's close", inodes.iter().any(follows_close))
    {
        return None;
    }
    enter(cx, data, staging, id, change, inodes, &outcome);
    Some(outcome)
}

/// Whether other hosts may take locks in a directory: one of them may have made or changed it.
pub(in crate::ops) fn is_contested(cx: &Requester<'_>, directory: InodeId) -> bool {
    !cx.leases.is_unseen(directory) && !cx.names.is_own_directory(directory)
}

/// Whether a mutation may take a lock that other hosts take too. No lease spares it the commit: a mount that is cut off would
/// take the lock in its own memory, and another host would take it again after the fence.
pub(in crate::ops) fn may_take_contested_lock(cx: &Requester<'_>, mutation: &Mutation) -> bool {
    mutation.held_entry().is_some_and(|(parent, _)| is_contested(cx, parent))
}

/// Whether a mutation renames a directory below which other hosts may hold files. Its lease does not cover those.
fn moves_seen_directory(cx: &mut Requester<'_>, mutation: &Mutation) -> bool {
    matches!(mutation, Mutation::Rename { .. })
        && mutation.changed_entries().any(|(parent, name)| {
            cx.names.is_subdirectory(parent, name)
                && cx.names.entry(parent, name).inode().is_some_and(|inode| !cx.leases.is_unseen(inode))
        })
}

fn predict(cx: &mut Requester<'_>, files: &Files, change: &mut AsyncOp) -> Option<Outcome> {
    let now = cx.now();
    let delay = cx.config.writeback_delay;
    let is_at_rest = |inode, is_set| files.get(inode).is_none_or(|file| file.is_at_rest(is_set, delay, now));
    let may_truncate = matches!(&change.mutation, Mutation::SetAttributes { inode, set }
        if set.size == Some(0) && stage::may_defer_truncation(&cx.metadata.cluster, &cx.log, files, *inode));
    let mut predictor = Predictor { names: cx.names, changes: &cx.changes, stamp: change.stamp };
    match &change.mutation {
        Mutation::Create { parent, name, node, .. } => match predictor.create(*parent, name, node)? {
            Create::Ask(query) => {
                cx.query(query, Purpose::Prefetch);
                None
            }
            Create::In(directory) => {
                change.inode = cx.take_inode_number()?;
                directory.outcome_of(change)
            }
        },
        Mutation::SetAttributes { inode, set } if may_truncate || (set.size.is_none() && is_at_rest(*inode, true)) => {
            predictor.set_attributes(*inode, set)
        }
        mutation if mutation.is_link_or_xattr() => {
            let is_possible =
                cx.metadata.cluster.has_map() && change.is_possible() && is_at_rest(mutation.altered_inode()?, true);
            let outcome = predictor.link_or_xattr(mutation).filter(|_| is_possible)?;
            if adds_row(mutation) {
                // The leader grants numbers only while its disks have space.
                cx.take_inode_number()?;
            }
            Some(outcome)
        }
        mutation => predictor.removal(mutation, |inode| !files.is_opening(inode) && is_at_rest(inode, false)),
    }
}

/// Whether a link, or a change of an extended attribute or an ACL, may grow the service's tables.
fn adds_row(mutation: &Mutation) -> bool {
    match mutation {
        Mutation::SetAcl { default, value: Some(value), .. } => {
            *default || !Acl::parse(value).is_some_and(|list| list.is_minimal())
        }
        other => matches!(other, Mutation::Link { .. } | Mutation::SetXattr { .. }),
    }
}

fn enter(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    staging: &mut Staging,
    id: CallId,
    change: AsyncOp,
    inodes: Vec<InodeId>,
    outcome: &Outcome,
) {
    let now = cx.now();
    let number = cx.sink.journal.issue(Counter::AsyncOperation);
    if let Some(inode) = barriers::removed_by(outcome) {
        cx.barriers.forget(inode);
        cx.closes.forget(inode, now);
    }
    for inode in &inodes {
        staging.on_changed(*inode, number);
        if let Some(file) = data.files.get_mut(*inode).filter(|file| !file.data.is_clean()) {
            // This may overtake the writes, so they no longer take effect in one step.
            file.open.expose();
        }
    }
    if check!("an asynchronous removal waits for earlier writes", barriers::is_latch(&change.mutation)) {
        cx.barriers.add_latch(number, now);
    }
    cx.turns.on_mutation(&change.mutation);
    super::footprint::on_mutation(cx, Some(id), &change.mutation, outcome);
    learn::mutation(cx.names, &change.mutation, outcome, provisional(number));
    for attributes in outcome.attributes() {
        data.atimes.follow(attributes);
    }
    if let Outcome::Attributes { attributes } = outcome
        && let Some(file) = data.files.get_mut(attributes.inode)
    {
        file.on_async_set(attributes);
    }
    match &change.mutation {
        Mutation::Create { node: NewNode::File, open: Some(Access::Write), .. } if cx.metadata.cluster.has_map() => {
            staging.on_emptied(change.inode, number, now, cx.config.writeback_delay);
        }
        Mutation::SetAttributes { inode, set } if set.size.is_some() => {
            staging.on_emptied(*inode, number, now, cx.config.writeback_delay);
            if let Some(file) = data.files.get_mut(*inode) {
                file.on_async_truncation();
            }
        }
        Mutation::SetAttributes { inode, set } if set.mtime.is_some() => staging.on_mtime_set(*inode),
        _ => {}
    }
    cx.sink.journal.put(Key(Kind::AsyncOp, number, 0), &change);
    let is_xattr = matches!(change.mutation, Mutation::SetXattr { .. } | Mutation::RemoveXattr { .. });
    let answer = || if is_xattr { Outcome::Done } else { outcome.clone() };
    // At index 0, any later answer of the service about the file is newer.
    let reply = |call| CachedReply::Answered { call, at: LogIndex(0), result: Ok(answer()) };
    cx.sink.cache_reply(id, provisional(number).0, reply);
    cx.queue_change(id, number, change, inodes);
}

/// Sends the next batch if it is due, or begins the round that stores its files' content.
pub(in crate::ops) fn send_batch(cx: &mut Requester<'_>, data: &FileData, writes: &mut PendingWrites) {
    let PendingWrites { staging, log_linger, pause, .. } = writes;
    if let Some(next) = staging.retry_refused(cx.now()) {
        cx.sink.timer_at(next, Timer::Batch);
    }
    if !cx.recovery.may_send_async() || !cx.log.can_send() {
        return;
    }
    let is_awaited = cx.awaits_batches(pause) || cx.log.is_hurried(cx.log.oldest());
    let is_in_round = staging.is_in_round();
    // What a round has stored has lingered before the round.
    let has_lingered = !is_in_round && staging.has_stored() && stage::sendable(cx, data, staging, pause) > 0;
    let is_full =
        !is_in_round && cx.log.is_full(cx.config.async_ops_max) && !stage::awaits_close(cx, data, staging, pause);
    let is_urgent = is_awaited || has_lingered || is_full;
    if !log_linger.ends(cx.sink, is_urgent) {
        return;
    }
    let count = stage::sendable(cx, data, staging, pause);
    // The operations before the round's first file go with the round's batch, unless that would delay something.
    let has_begun_round = (is_awaited || !has_lingered) && stage::begin_round(cx, data, staging, pause);
    if has_begun_round && !is_awaited {
        return;
    }
    let is_limited = cx.is_limited();
    let complete = |change: &mut AsyncOp, journal: &mut Journal| {
        let Some(inode) = change.empties() else { return };
        if let Some(content) = staging.on_sent(inode, journal) {
            change.add_content(content);
        }
        // A file that is not being written would only have to release its reservation again.
        let is_written = |file: &File| {
            let is_flushed = file.data.dirty().is_empty() || staging.covers(inode, file.data.last_number());
            !file.is_gone() && (file.open.has_writers() || !is_flushed)
        };
        if let Mutation::Create { open, .. } = &mut change.mutation {
            *open = open.filter(|_| !is_limited && data.files.get(inode).is_some_and(is_written));
        }
    };
    cx.send_changes(count, complete);
    cx.sink.ensure(cx.log.sent_to() <= cx.closes.oldest().last_operation(), "a batch overtakes no closed file");
    staging.on_batch_sent(cx.log.queued_at(0).unwrap_or(u64::MAX));
}

pub(in crate::ops) fn on_committed(
    cx: &mut Context,
    data: &mut FileData,
    staging: &mut Staging,
    losses: &mut MountLosses,
    at: LogIndex,
    result: Result<Outcome, ClientError>,
) {
    let found_limit = if let Ok(Outcome::AsyncOps { limited, .. }) = result { Some(limited) } else { None };
    let CommittedBatch { batch, settled, at } = cx.log.on_commit(at, found_limit, &mut cx.names);
    for change in batch.iter().filter(|change| matches!(change.mutation, Mutation::Create { open: Some(_), .. })) {
        if !cx.log.found_limit() {
            cx.names.set_reservation(change.inode, BOUND_FIRST);
            if let Some(file) = data.files.get_mut(change.inode) {
                file.on_created_with(BOUND_FIRST);
            }
        }
    }
    for change in batch.iter() {
        stage::on_committed(&cx.leases, &mut cx.names, data, staging, change, at);
    }
    for inode in settled {
        refresh_file(&mut cx.names, &mut data.files, inode, at);
    }
    let refused: Vec<(usize, ClientError)> = match result {
        Ok(Outcome::AsyncOps { refused, .. }) => {
            refused.into_iter().map(|(i, error)| (i as usize, error.into())).collect()
        }
        Ok(_) => vec![(0, ClientError::Protocol { detail: "unexpected reply to asynchronous directory operations" })],
        Err(error) => (0..batch.len()).map(|i| (i, error.clone())).collect(),
    };
    // A refusal is a fault in the mount or the service, and the caller cannot be told any more.
    for (change, error) in refused.into_iter().filter_map(|(i, error)| Some((batch.get(i)?, error))) {
        // The next `fsync` of what it changed fails, and so does the next sync of the mount.
        let changed = Changed::by(&change.mutation, &mut cx.names);
        losses.add_dropped(changed.all(), true);
        losses.record(&mut cx.sink.journal);
        cx.names.clear_to(at);
        if change.inode != InodeId(0) {
            cache::on_gone(&mut cx.names, data, change.inode);
        } else if let Some(file) = change.empties().and_then(|inode| data.files.touch(inode)) {
            // It still has its old content.
            file.distrust();
        }
        cx.sink.notify(Notice::ChangeLost { change: (&change.mutation).into(), error });
    }
    order::release(&mut cx.requester(), data);
    while let Some((id, call)) = cx.log.release_sync() {
        // An interrupted call must not consume the report of a lost write.
        if cx.sink.calls.is_pending(id) {
            sync::sync_data(&mut cx.sink, data, losses, id, &call);
        }
    }
}

/// All operations on an inode are committed.
fn refresh_file(names: &mut NameCache, files: &mut Files, inode: InodeId, at: LogIndex) {
    let Some(file) = files.touch(inode) else { return };
    match names.attributes(inode).cloned() {
        Some(known) => files.update_from_cache(known, at),
        None if !file.is_gone() => file.fresh.invalidate(),
        None => {}
    }
}
