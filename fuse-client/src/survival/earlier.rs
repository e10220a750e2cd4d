//! Hands a mount to the next worker, and takes it over from the previous one.

use crate::device::{Channel, Negotiated, Operation, Session, SessionError, Unanswered, decode, is_cut_off};
use crate::error::Error;
use crate::handles::{self, Handles};
use crate::journal::{LogError, Store};
use crate::mount::{self, Mount, TRIPWIRE_SUBCOMMAND, Tripwire};
use crate::supervisor::{Keeper, NAMESPACE_OF};
use bytes::Bytes;
use holdfast_client::Reopened;
use holdfast_client::recovery_journal::{Key, Kind};
use rustix::fd::AsFd;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::File;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;
use std::sync::Arc;

/// Names under which descriptors are held.
const RECORD: &str = "record";
const BUFFER: &str = "buffer";
/// Only a worker of release 0.2.0 hands this over: the memory of its io_uring queues.
const RINGS: &str = "rings";
/// A request that was in flight during this many worker crashes may be their cause, and is failed.
const FAULTS_MAX: u32 = 3;

/// The name of a channel's descriptor.
fn device_name(channel: usize) -> String {
    format!("device-{channel}")
}

/// The mount's record in the recovery journal.
#[derive(Serialize, Deserialize)]
struct MountNote {
    point: Vec<u8>,
    by_helper: bool,
    device: Option<String>,
    minor: u32,
    flags: u64,
    telemetry: Option<String>,
}

/// A mount that another worker can resume.
pub struct Surviving {
    /// The supervisor, which holds the descriptors.
    pub keeper: Arc<Keeper>,
    /// The recovery journal.
    pub store: Arc<Store>,
    /// The telemetry address, which the next worker reuses.
    pub telemetry: Option<String>,
}

impl Surviving {
    /// Makes the mount resumable. Call this before serving any request.
    ///
    /// # Errors
    /// If the descriptors cannot be handed over.
    pub fn begin(&self, session: &mut Session, mount: &Mount) -> Result<(), SessionError> {
        let Negotiated { minor, flags } = session.negotiated();
        let note = MountNote {
            point: mount.point().as_os_str().as_bytes().to_vec(),
            by_helper: mount.is_by_helper(),
            device: mount.device().map(str::to_owned),
            minor,
            flags,
            telemetry: self.telemetry.clone(),
        };
        self.store.put(Key::MOUNT, &note);
        hand_over(&self.keeper, &self.store, session, mount)
    }
}

/// Gives the supervisor all descriptors that the next worker needs.
fn hand_over(keeper: &Keeper, store: &Store, session: &mut Session, mount: &Mount) -> Result<(), SessionError> {
    let channels = session.channels()?;
    let names: Vec<String> = (0..channels.len()).map(device_name).collect();
    let devices = names.iter().map(String::as_str).zip(channels.iter().map(|channel| channel.descriptor()));
    let files = [RECORD, BUFFER].into_iter().zip(store.files().map(|file| file.as_fd()));
    // The namespace must go in the same message as the devices: see `mount::namespace`.
    let name = mount.block_device().map(|device| format!("{NAMESPACE_OF}{device}"));
    let namespace = name.as_deref().and_then(|name| Some((name, mount::namespace().ok()?)));
    let tripwire = mount.tripwire().map(|tripwire| (TRIPWIRE_SUBCOMMAND, tripwire.socket().as_fd()));
    Ok(keeper.keep(files.chain(devices).chain(namespace).chain(tripwire))?)
}

/// Declines a mount whose requests arrive in io_uring queues, because this worker would never read them. The supervisor
/// then goes back to the previous program.
pub(crate) fn decline_io_uring(keeper: &Keeper) -> Result<(), Error> {
    if keeper.holds(RINGS) { Err(Error::UsesIoUring) } else { Ok(()) }
}

/// A mount whose worker has exited, ready to resume.
pub struct Earlier {
    /// The recovery journal.
    pub store: Arc<Store>,
    /// The mount.
    pub mount: Mount,
    /// The negotiated FUSE session and its channels.
    pub session: Session,
    /// The requests that the kernel still waits for.
    pub left: Vec<Unanswered>,
    /// The open files.
    pub handles: Vec<Reopened>,
    /// The previous worker's telemetry address.
    pub telemetry: Option<String>,
}

/// The state that the supervisor holds from the previous worker.
pub struct Found {
    /// The recovery journal.
    pub store: Arc<Store>,
    /// The mount.
    pub mount: Mount,
    channels: Vec<Channel>,
    negotiated: Negotiated,
    telemetry: Option<String>,
}

impl Found {
    /// Loads that state. Returns `None` if there is no mount to resume.
    ///
    /// # Errors
    /// [`LogError`] if the recovery journal cannot be read.
    pub fn by(keeper: &Keeper) -> Result<Option<Self>, LogError> {
        let (Some(record), Some(buffer)) = (keeper.get(RECORD)?, keeper.get(BUFFER)?) else { return Ok(None) };
        let mut channels = Vec::new();
        while let Some(device) = keeper.get(&device_name(channels.len()))? {
            channels.push(Channel::new(device));
        }
        let store = Store::adopt(File::from(record), File::from(buffer))?;
        let memory = store.memory();
        let note = memory.get(Key::MOUNT).filter(|_| !channels.is_empty()).ok_or(LogError::Damaged { at: 0 })?;
        let MountNote { point, by_helper, device, minor, flags, telemetry } = note.read()?;
        let mount = Mount::again(PathBuf::from(OsString::from_vec(point)), by_helper, device)
            .with_tripwire(keeper.get(TRIPWIRE_SUBCOMMAND)?.map(Tripwire::inherited));
        Ok(Some(Self { store, mount, channels, negotiated: Negotiated { minor, flags }, telemetry }))
    }

    /// Whether the file system is still mounted.
    pub fn is_mounted(&self) -> bool {
        !self.channels.iter().any(|channel| is_cut_off(channel.descriptor()))
    }
}

/// Counts the worker crashes during which each request was in flight. Returns the requests that reached the limit.
fn suspects(store: &Store, left: &[Unanswered], failed: bool) -> BTreeSet<u64> {
    let key = Key(Kind::Suspects, 0, 0);
    let before: BTreeMap<u64, u32> = store.memory().get(key).and_then(|value| value.read().ok()).unwrap_or_default();
    let count = |left: &Unanswered| {
        let times = before.get(&left.unique()).copied().unwrap_or(0) + u32::from(failed);
        (left.unique(), times)
    };
    let now: BTreeMap<u64, u32> = left.iter().map(count).filter(|(_, times)| *times > 0).collect();
    if now != before {
        store.put(key, &now);
    }
    now.into_iter().filter(|(_, times)| *times >= FAULTS_MAX).map(|(unique, _)| unique).collect()
}

/// Fails a request without serving it. A RELEASE still closes its handle, because the kernel never repeats it.
fn give_up(store: &Store, session: &Session, left: &Unanswered) {
    let mut payload = |data: &[u8]| Bytes::copy_from_slice(data);
    let directory = |handle| Key(Key::DIRECTORY_HANDLES.0, Key::DIRECTORY_HANDLES.1, handle);
    match decode::request(&left.bytes, false, &mut payload).map(|request| request.operation) {
        Ok(Operation::Release { handle }) => store.remove(Key(Kind::Handle, handle, 0)),
        Ok(Operation::OpenDirectory { .. }) => store.remove(directory(left.unique())),
        // The lowest bit of its handle says how the kernel caches.
        Ok(Operation::ReleaseDirectory { handle }) => store.remove(directory(handle & !1)),
        _ => {}
    }
    session.fail(left, Errno::IO);
}

impl Earlier {
    /// Prepares to resume the previous worker's mount. Returns `None` if there is none.
    ///
    /// # Errors
    /// [`LogError`] if the recovery journal cannot be read.
    pub fn find(keeper: &Keeper) -> Result<Option<Self>, LogError> {
        let Some(Found { store, mount, channels, negotiated, telemetry }) = Found::by(keeper)? else {
            return Ok(None);
        };
        let memory = store.memory();
        let mut session = Session::resume(channels, negotiated);
        let (mut left, over): (Vec<Unanswered>, Vec<Unanswered>) =
            store.left().into_iter().partition(|left| session.is_left(left));
        let suspects = suspects(&store, &left, keeper.failed());
        if !suspects.is_empty() {
            tracing::error!(
                requests = suspects.len(),
                "several workers in a row failed with these requests in flight; failing the requests"
            );
            for left in left.extract_if(.., |left| suspects.contains(&left.unique())) {
                give_up(&store, &session, &left);
            }
            // The kernel will never release the handles that these requests opened.
            handles::forget_unheard(&store, &suspects);
        }
        let waiting: BTreeSet<u64> = left.iter().map(Unanswered::unique).collect();
        // Drop the records of requests that were answered just before the exit.
        let known = memory.of(Kind::Request).map(|(key, _)| key.1).chain(over.iter().map(Unanswered::unique));
        store.are_over(known.filter(|unique| !waiting.contains(unique)));
        handles::forget_unheard(&store, &waiting);
        let handles = Handles::default().restore(&store.memory());
        // This release may have more channels.
        hand_over(keeper, &store, &mut session, &mount).map_err(std::io::Error::other)?;
        Ok(Some(Self { store, mount, session, left, handles, telemetry }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::generations::Generations;
    use crate::memfd::Region;
    use holdfast_types::InodeId;
    use holdfast_wire::codec;

    /// `tests/compat/released_formats.py` describes both files, and says what the mount was doing.
    struct Released {
        memory: &'static str,
        records: &'static str,
    }

    const RELEASE_0_3: Released = Released {
        memory: include_str!("../../../tests/compat/fixtures/0.3.0/journal-memory.txt"),
        records: include_str!("../../../tests/compat/fixtures/0.3.0/journal-records.txt"),
    };
    const RELEASE_0_4: Released = Released {
        memory: include_str!("../../../tests/compat/fixtures/0.4.0/journal-memory.txt"),
        records: include_str!("../../../tests/compat/fixtures/0.4.0/journal-records.txt"),
    };
    const RELEASE_0_5: Released = Released {
        memory: include_str!("../../../tests/compat/fixtures/0.5.0/journal-memory.txt"),
        records: include_str!("../../../tests/compat/fixtures/0.5.0/journal-records.txt"),
    };

    fn unhex(hex: &str) -> Bytes {
        (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect()
    }

    /// The memfd that the released supervisor held under this name.
    fn held(released: &Released, name: &str) -> File {
        let mut lines = released.memory.lines().filter_map(|line| line.strip_prefix(name)).map(str::trim);
        let region = Region::new(name, lines.next().unwrap().parse().unwrap()).unwrap();
        for line in lines {
            let (offset, hex) = line.split_once(' ').unwrap();
            region.write(offset.parse().unwrap(), &unhex(hex));
        }
        region.file().try_clone().unwrap()
    }

    #[test]
    fn the_recovery_journal_of_release_0_3_is_adopted() {
        adopt(&RELEASE_0_3);
    }

    #[test]
    fn the_recovery_journal_of_release_0_4_is_adopted() {
        adopt(&RELEASE_0_4);
    }

    #[test]
    fn the_recovery_journal_of_release_0_5_is_adopted() {
        adopt(&RELEASE_0_5);
    }

    fn adopt(released: &Released) {
        let store = Store::adopt(held(released, RECORD), held(released, BUFFER)).unwrap();
        let memory = store.memory();
        assert_eq!(memory.iter().count(), released.records.lines().count());
        for line in released.records.lines() {
            let parts: Vec<Bytes> = line.split(' ').map(unhex).collect();
            let key: Key = codec::decode(&parts[0]).unwrap();
            let value = memory.get(key).unwrap();
            assert_eq!((&value.message, &value.data[..]), (&parts[1], &parts[2..]), "{key:?}");
        }
        let note: MountNote = memory.get(Key::MOUNT).unwrap().read().unwrap();
        assert_eq!(note.point, b"/mnt/journal");
        assert_ne!(Generations::recorded(&store).unwrap().of(InodeId(500)), 0);
        assert_eq!(Handles::default().restore(&memory).len(), 2);
        assert!(!store.left().is_empty(), "an fsync was waiting");
    }
}
