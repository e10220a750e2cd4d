//! The file `HISTORY`: the core's [`History`], and the file identities that distinguish the directory from a copy.
//!
//! ```text
//! HISTORY:  "HFHIST01" | crc32 of the rest | codec: the files' identities, the history
//! ```
//! * The file is replaced atomically, and is durable before the core is notified.
//! * It records the inode number and birth time of itself and of each log's directory. `cp`, `rsync` and `tar` cannot
//!   preserve those, so a directory restored with them is recognized even if no peer can tell. A snapshot of the block
//!   device preserves them.
//! * Release 0.1 ignores the file.

use holdfast_durable::Replacement;
use holdfast_metadata_core::{History, Input};
use holdfast_types::checksum::crc32;
use holdfast_wire::codec;
use holdfast_wire::history::Trust;
use serde::{Deserialize, Serialize};
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, UNIX_EPOCH};

/// Name of the file.
pub(crate) const HISTORY: &str = "HISTORY";
const MAGIC: &[u8; 8] = b"HFHIST01";
/// Pause before a failed write is tried again.
const RETRY: Duration = Duration::from_secs(1);

/// File properties that a copy does not preserve. Omits the device number, which may change with a reboot.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct FileIdentity {
    inode: u64,
    /// The birth time, since 1970. Not every file system records it.
    born: Option<Duration>,
}

impl FileIdentity {
    fn of(metadata: &Metadata) -> Self {
        let born = metadata.created().ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok());
        Self { inode: metadata.ino(), born }
    }

    fn is_same(&self, other: &Self) -> bool {
        self.inode == other.inode && self.born.zip(other.born).is_none_or(|(one, other)| one == other)
    }
}

/// The identities of the history file and of both logs' directories.
fn identities(data: &Path, file: &Path) -> io::Result<[FileIdentity; 3]> {
    let of = |path: &Path| fs::metadata(path).map(|metadata| FileIdentity::of(&metadata));
    let volumes = format!("shard-{}/log", crate::held_shard::held_shard(data).0);
    Ok([of(file)?, of(&data.join("shard-0/log"))?, of(&data.join(volumes))?])
}

/// Reads a directory's history. A directory of release 0.1 has none; a damaged or copied one is marked `Copied`.
pub(crate) fn read(data: &Path) -> io::Result<History> {
    let path = data.join(HISTORY);
    let bytes = match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(History::default()),
        other => other?,
    };
    let Some((written, mut history)) = decode(&bytes) else {
        tracing::warn!(path = %path.display(), "the file is damaged; the directory is treated as a copy of unknown age");
        return Ok(History { trust: Trust::Copied, ..History::default() });
    };
    let same = identities(data, &path)?.iter().zip(&written).all(|(now, written)| now.is_same(written));
    if !same && history.trust != Trust::RolledBack {
        history.trust = Trust::Copied;
    }
    Ok(history)
}

fn decode(bytes: &[u8]) -> Option<([FileIdentity; 3], History)> {
    let (sum, body) = bytes.strip_prefix(MAGIC)?.split_first_chunk()?;
    (u32::from_le_bytes(*sum) == crc32(body)).then(|| codec::decode(body).ok())?
}

/// Replaces the file. Durable on return.
pub(crate) fn write(data: &Path, history: &History) -> io::Result<()> {
    let replacement = Replacement::begin(&data.join(HISTORY), 0o600)?;
    let body = codec::encode(&(identities(data, replacement.temporary())?, history));
    replacement.commit(&[MAGIC, &crc32(&body).to_le_bytes()[..], &body].concat())
}

/// Starts the thread that writes the file for the core, and retries until a write succeeds. It ends when the sender is
/// dropped.
pub(crate) fn start_writer(
    data: PathBuf,
    confirm: impl Fn(Input) + Send + 'static,
) -> io::Result<(Sender<History>, JoinHandle<()>)> {
    let (sender, queue) = channel::<History>();
    let thread = std::thread::Builder::new().name("history".into()).spawn(move || {
        while let Ok(history) = queue.recv() {
            let mut logged = false;
            while let Err(error) = write(&data, &history) {
                if !std::mem::replace(&mut logged, true) {
                    tracing::warn!(%error, directory = %data.display(), "cannot write {HISTORY}; retrying");
                }
                // The core asks for one write at a time, so nothing else arrives meanwhile.
                if queue.recv_timeout(RETRY).err() == Some(RecvTimeoutError::Disconnected) {
                    return;
                }
            }
            confirm(Input::HistoryPersisted);
        }
    })?;
    Ok((sender, thread))
}
