//! The program of the companion that holds a mount's stand-ins.
//!
//! Invariants:
//! * The main thread never waits for the mount, so a new worker can greet it before it serves requests.
//! * The table changes together with the kernel's lock and with the answer, and only for the present worker.
//! * It opens directories through the mount point if it can. A stand-in then makes `umount` fail, whereas one in a mount
//!   of its own would let `umount` return before the last flush.

use crate::companion::Link;
use crate::echo::{Anchor, Route};
use crate::mount::Mount;
use crate::pool;
use crate::stand_ins::{OPEN_FLAG, Order, ToHolder, ToWorker};
use holdfast_client::directory_locks::Allowed;
use holdfast_types::InodeId;
use parking_lot::{Condvar, Mutex};
use rustix::fd::OwnedFd;
use rustix::fs::{AtFlags, FlockOperation, Mode, OFlags, StatxFlags, flock};
use rustix::io::{Errno, Result};
use std::collections::HashMap;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::sync::Arc;
use std::time::Duration;

/// How long a patient order waits for a program's lock. Only the next order sees that it has become a shared one.
const PATIENCE: Duration = Duration::from_millis(200);

/// The worker whose orders count.
struct Worker {
    process: u32,
    anchor: Anchor,
}

#[derive(Default)]
struct Table {
    worker: u32,
    stand_ins: HashMap<InodeId, (OwnedFd, Allowed)>,
    /// The directories for whose lock a thread is queued, each with the worker whose order waits for that now.
    queued: HashMap<InodeId, Option<u32>>,
}

struct Holder {
    link: Link,
    table: Mutex<Table>,
    dequeued: Condvar,
}

/// The companion's program. Standard input is its socket.
///
/// # Errors
/// If that cannot be used.
pub fn hold_stand_ins() -> std::io::Result<()> {
    let holder = Arc::new(Holder { link: Link::of_this_process()?, table: Mutex::default(), dequeued: Condvar::new() });
    let mut worker = None;
    for message in holder.link.messages() {
        match message {
            ToHolder::Greeting { worker: process, channel, point, device } => {
                let mount = Mount::again(OsString::from_vec(point).into(), false, device);
                worker = Some(Arc::new(Worker { process, anchor: Anchor { mount, channel } }));
                holder.greet(process)?;
            }
            ToHolder::Set(order) => {
                let (holder, worker) = (holder.clone(), worker.clone().ok_or(std::io::ErrorKind::InvalidInput)?);
                pool::run(move || holder.carry_out(&worker, &order));
            }
        }
    }
    Ok(())
}

impl Holder {
    fn greet(&self, worker: u32) -> std::io::Result<()> {
        let mut table = self.table.lock();
        table.worker = worker;
        self.link.send(&ToWorker::Greeted { worker })?;
        for (directory, (_, allowed)) in &table.stand_ins {
            self.link.send(&ToWorker::Set { directory: *directory, allowed: Some(*allowed) })?;
        }
        self.link.send(&ToWorker::Ready { process: std::process::id() })
    }

    fn answer(&self, directory: InodeId, allowed: Option<Allowed>) {
        // The main thread notices that the mount has ended.
        let _ = self.link.send(&ToWorker::Set { directory, allowed });
    }

    fn carry_out(self: &Arc<Self>, worker: &Worker, order: &Order) {
        let Order { directory, to, .. } = *order;
        let present = self.table.lock().stand_ins.get(&directory).map(|(_, allowed)| *allowed);
        let is_new = present.is_none() && to < Allowed::Exclusive;
        let opened = is_new.then(|| open(worker, order));
        let is_shared_here =
            present == Some(Allowed::Shared) && to == Allowed::Nothing && has_readers(worker, directory);
        let mut table = self.table.lock();
        if table.worker != worker.process {
            return;
        }
        match opened {
            Some(Err(_)) => self.answer(directory, None),
            Some(Ok(file)) => match lock(&file, to) {
                Allowed::Exclusive if order.is_patient => self.await_lock(&mut table, worker.process, directory, file),
                Allowed::Exclusive => self.answer(directory, Some(Allowed::Exclusive)),
                allowed => {
                    table.stand_ins.insert(directory, (file, allowed));
                    self.answer(directory, Some(allowed));
                }
            },
            None if is_shared_here => self.answer(directory, present),
            None => {
                let Some((file, _)) = table.stand_ins.remove(&directory) else {
                    return self.answer(directory, Some(Allowed::Exclusive));
                };
                let allowed = lock(&file, to);
                if allowed < Allowed::Exclusive {
                    table.stand_ins.insert(directory, (file, allowed));
                    return self.answer(directory, Some(allowed));
                }
                // The last close of a detached mount waits for a worker.
                parking_lot::MutexGuard::unlocked(&mut table, || drop(file));
                if table.worker == worker.process {
                    self.answer(directory, Some(allowed));
                }
            }
        }
    }

    /// Queues for the lock behind a program, as a second program would. Polling would never find a busy lock free.
    fn await_lock(
        self: &Arc<Self>,
        table: &mut parking_lot::MutexGuard<'_, Table>,
        worker: u32,
        directory: InodeId,
        file: OwnedFd,
    ) {
        // Nothing ends the wait of a thread, so it serves the next order too.
        if table.queued.insert(directory, Some(worker)).is_none() {
            let this = self.clone();
            pool::run(move || this.queue(directory, file));
        }
        let is_waiting = |table: &Table| table.queued.get(&directory) == Some(&Some(worker));
        self.dequeued.wait_while_for(table, |table| is_waiting(table), PATIENCE);
        if is_waiting(table) {
            table.queued.insert(directory, None);
            if table.worker == worker {
                self.answer(directory, Some(Allowed::Exclusive));
            }
        }
    }

    fn queue(&self, directory: InodeId, file: OwnedFd) {
        let is_locked = rustix::io::retry_on_intr(|| flock(&file, FlockOperation::LockExclusive)).is_ok();
        let mut table = self.table.lock();
        if table.queued.remove(&directory) == Some(Some(table.worker)) {
            if is_locked {
                table.stand_ins.insert(directory, (file, Allowed::Nothing));
            }
            self.answer(directory, Some(if is_locked { Allowed::Nothing } else { Allowed::Exclusive }));
        }
        self.dequeued.notify_all();
    }
}

/// Locks a directory so that programs are allowed as little as possible, down to `to`. Returns what they are allowed.
fn lock(file: &OwnedFd, to: Allowed) -> Allowed {
    if to == Allowed::Nothing && flock(file, FlockOperation::NonBlockingLockExclusive).is_ok() {
        Allowed::Nothing
    } else if to <= Allowed::Shared && flock(file, FlockOperation::NonBlockingLockShared).is_ok() {
        Allowed::Shared
    } else {
        Allowed::Exclusive
    }
}

/// Whether `/proc` shows a program's lock on a directory. The kernel drops a shared stand-in that it cannot make
/// exclusive, and [`lock`] takes it again only an instant later, so the holder avoids such a try.
fn has_readers(worker: &Worker, directory: InodeId) -> bool {
    let Some(device) = worker.anchor.mount.device().and_then(crate::mount::device_number) else { return false };
    let place = format!("{:02x}:{:02x}:{}", rustix::fs::major(device), rustix::fs::minor(device), directory.0);
    let locks = holdfast_mounts::read_proc("/proc/locks").unwrap_or_default();
    // A line is `1: FLOCK  ADVISORY  READ 2841 07:02:19 0 EOF`. That of a waiter has `->` as its second word,
    // which `procfs` drops.
    let is_held = |line: &&str| {
        let words: Vec<&str> = line.split_whitespace().collect();
        words.get(1) == Some(&"FLOCK") && words.get(5) == Some(&place.as_str())
    };
    locks.lines().filter(is_held).count() > 1
}

/// A mount of its own also reaches a directory that another mount covers.
fn open(worker: &Worker, order: &Order) -> Result<OwnedFd> {
    let path = order.path.as_ref().ok_or(Errno::NOENT)?;
    let by = |route| walk(worker.anchor.open_for(worker.process, route)?, path, order.directory);
    match worker.anchor.open_for(worker.process, Route::Direct).map(|root| walk(root, path, order.directory)) {
        Err(_) | Ok(Err(Errno::XDEV)) => by(Route::Fresh).or_else(|_| by(Route::Clone)),
        Ok(opened) => opened,
    }
}

fn walk(mut at: OwnedFd, path: &[Vec<u8>], directory: InodeId) -> Result<OwnedFd> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let (device, _) = identity(&at)?;
    for name in path {
        at = rustix::fs::openat(&at, name.as_slice(), flags | OFlags::PATH, Mode::empty())?;
        if identity(&at)?.0 != device {
            return Err(Errno::XDEV);
        }
    }
    // The kernel calls the mounted directory 1 until it has its attributes.
    if !path.is_empty() && identity(&at)?.1 != directory {
        return Err(Errno::NOENT);
    }
    // Opening `.` would take the permission to search the directory.
    let flags = OFlags::DIRECTORY | OFlags::CLOEXEC | OFlags::from_bits_retain(OPEN_FLAG.cast_unsigned());
    rustix::fs::open(crate::echo::path_of(&at), flags, Mode::empty())
}

/// The device and the inode. Sends no request to any file system.
fn identity(file: &OwnedFd) -> Result<((u32, u32), InodeId)> {
    let found = rustix::fs::statx(file, "", AtFlags::STATX_DONT_SYNC | AtFlags::EMPTY_PATH, StatxFlags::INO)?;
    Ok(((found.stx_dev_major, found.stx_dev_minor), InodeId(found.stx_ino)))
}
