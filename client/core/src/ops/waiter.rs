//! Finds the call that waits for a message in flight, for the shell's traces and its log of slow calls.
//!
//! Any number of calls may wait for a file's flushes and commits, for a listing or for a batch. The newest of them
//! stands for all, because an older sync may not need the writes that the message carries.

use super::state::mount::Mount;
use super::state::purpose::{ExecuteCall, FilePurpose, ListedPage, OpenCall, Purpose, SessionPurpose, StoragePurpose};
use crate::call::CallId;
use crate::effect::Ticket;
use crate::lock::LockCall;
use crate::order::Waiter;
use crate::sink::WaitFor;
use holdfast_types::InodeId;

pub(crate) fn of(mount: &Mount, ticket: Ticket) -> Option<CallId> {
    match mount.cx.metadata.tag_of(ticket) {
        Some(tag) => of_metadata(mount, &tag.purpose),
        None => of_storage(mount, mount.data.storage.tag_of(ticket)?),
    }
}

fn of_metadata(mount: &Mount, purpose: &Purpose) -> Option<CallId> {
    match *purpose {
        Purpose::Reply(id)
        | Purpose::Done(id)
        | Purpose::FenceStrictly(id)
        | Purpose::Create(id, _)
        | Purpose::OpenCreated(id, _)
        | Purpose::Open(OpenCall { id, .. })
        | Purpose::AwaitOpen(id, _)
        | Purpose::Guard { caller: Some(ExecuteCall { id, .. }), .. }
        | Purpose::RenameSource(id, _)
        | Purpose::RemovalTarget(id, _)
        | Purpose::Remove(id, _)
        | Purpose::Truncate(id, _)
        | Purpose::Size(id, _)
        | Purpose::Inquiry(id)
        | Purpose::LockTarget(id, _)
        | Purpose::File(_, FilePurpose::Set { id, .. }) => Some(id),
        Purpose::Lock(LockCall { caller, .. }) | Purpose::AwaitLock(LockCall { caller, .. }) => caller.call(),
        Purpose::ReadCheck(number) => mount.data.files.reads().get(number).map(|read| read.id),
        Purpose::SeekCheck(number) => mount.data.seeks.get(number).map(|search| search.id),
        Purpose::File(inode, _) => of_file(mount, inode),
        Purpose::SizeBatch(ref commits) => commits.iter().find_map(|(inode, _)| of_file(mount, *inode)),
        Purpose::AsyncBatch | Purpose::Stage => of_log(mount),
        Purpose::Listing(inode, _) => parked(mount, &WaitFor::Listing(inode)),
        Purpose::Turn(directory) | Purpose::TurnListing(ListedPage { directory, .. }) => {
            parked(mount, &WaitFor::Turn(directory))
        }
        Purpose::TakeFile(inode) => parked(mount, &WaitFor::Turn(inode)),
        Purpose::Guard { inode, caller: None, .. } => parked(mount, &WaitFor::Guard(inode)),
        Purpose::HandOver(..) => parked(mount, &WaitFor::LockDecider),
        Purpose::Session(SessionPurpose::Acquire) => parked(mount, &WaitFor::Leases),
        Purpose::Session(SessionPurpose::Spent) => parked(mount, &WaitFor::Allowance),
        Purpose::Session(SessionPurpose::Revalidate) => parked(mount, &WaitFor::Revalidation),
        Purpose::Session(SessionPurpose::Declare) => {
            mount.data.storage.declarations.awaited().find_map(|inode| of_file(mount, inode))
        }
        Purpose::Space => newest(mount, mount.data.buffer.waiting()),
        Purpose::AccessTimes => unmount(mount),
        Purpose::Session(_)
        | Purpose::Prefetch
        | Purpose::HonorPageGuards
        | Purpose::RecordOpen(_)
        | Purpose::Reopen(_)
        | Purpose::TurnBesideReaders(_)
        | Purpose::TurnPolicy(_)
        | Purpose::InodeNumbers => None,
    }
}

fn of_storage(mount: &Mount, purpose: StoragePurpose) -> Option<CallId> {
    match purpose {
        StoragePurpose::Fetch(number) => newest(mount, mount.data.files.reads().waiting_for(number)),
        StoragePurpose::Seek(number, _) => mount.data.seeks.get(number).map(|search| search.id),
        // The flush of any file frees memory for the writers that wait.
        StoragePurpose::Flush { inode, .. } => {
            of_file(mount, inode).or_else(|| newest(mount, mount.data.buffer.waiting()))
        }
        StoragePurpose::Stage(inode, _) => of_log(mount).or_else(|| of_file(mount, inode)),
        StoragePurpose::Zero(inode)
        | StoragePurpose::Copy(inode)
        | StoragePurpose::Preallocate(inode, _)
        | StoragePurpose::Survey(inode, _)
        | StoragePurpose::Check(inode, _)
        | StoragePurpose::Purge(inode, _) => of_file(mount, inode),
        StoragePurpose::Inquiry(id) => Some(id),
        StoragePurpose::Replay => None,
    }
}

/// A call that waits for a file's writes, or for its operation in flight.
fn of_file(mount: &Mount, inode: InodeId) -> Option<CallId> {
    let file = mount.data.files.get(inode)?;
    newest(mount, file.syncs().iter().filter_map(|sync| sync.caller.call()))
        .or_else(|| newest(mount, file.queue.calls()))
        .or_else(|| newest(mount, mount.writes.space.closers(inode)))
        .or_else(|| parked(mount, &WaitFor::File(inode)))
        .or_else(|| parked(mount, &WaitFor::Turn(inode)))
        .or_else(|| mount.cx.closes.position_of(inode).and_then(|_| of_log(mount)))
        .or_else(|| unmount(mount))
}

/// A call that waits for all buffered changes so far.
fn of_log(mount: &Mount) -> Option<CallId> {
    let parked =
        mount.cx.waiters.iter().filter_map(|(_, waiter)| if let Waiter::Call(id) = waiter { Some(id) } else { None });
    newest(mount, mount.cx.log.syncs()).or_else(|| newest(mount, parked)).or_else(|| unmount(mount))
}

/// An unmount waits for every change.
fn unmount(mount: &Mount) -> Option<CallId> {
    if mount.cx.session.is_leaving() { mount.cx.sink.calls.unmounts().pop() } else { None }
}

fn parked(mount: &Mount, reason: &WaitFor) -> Option<CallId> {
    newest(mount, mount.cx.sink.calls.parked(reason).iter().filter_map(|(caller, _)| caller.call()))
}

/// The last of these calls whose caller has not given up.
fn newest(mount: &Mount, mut calls: impl DoubleEndedIterator<Item = CallId>) -> Option<CallId> {
    calls.rfind(|id| mount.cx.sink.calls.is_pending(*id))
}
