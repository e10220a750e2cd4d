//! The ways in which programs lock a store.

use crate::jobs::process::{Exit, File, Process, READ, WRITE, name, unless};
use bytes::Bytes;
use holdfast_client_core::Call;
use holdfast_types::InodeId;
use holdfast_wire::lock::{Lock, LockKind, LockSpace};
use holdfast_wire::namespace::NamespaceError::{Exists, NotFound};

/// A file that exists while the store is unlocked.
const TOKEN: &str = "token";
/// A name that exists while the store is locked, unless the lock is advisory.
const LOCK: &str = "lock";

#[derive(Clone, Copy, Debug)]
enum Kind {
    /// `flock` or `fcntl`.
    Advisory(LockSpace),
    Mkdir,
    /// `O_EXCL`.
    Exclusive,
    Link,
    Rename,
}

/// One program's access to the lock.
#[derive(Clone, Debug)]
pub(super) struct Mutex {
    kind: Kind,
    directory: InodeId,
    keeps_open: bool,
    token: Option<File>,
}

impl Mutex {
    pub(super) async fn make(process: &mut Process, directory: InodeId) -> Exit<Self> {
        let [flock, fcntl] = [LockSpace::Whole, LockSpace::Range].map(Kind::Advisory);
        let kind = *process.prng.pick(&[flock, fcntl, Kind::Mkdir, Kind::Exclusive, Kind::Link, Kind::Rename]);
        process.save(directory, TOKEN, Bytes::new()).await?;
        Ok(Self { kind, directory, keeps_open: process.prng.chance(1, 2), token: None })
    }

    /// Returns whether the process has got the lock.
    pub(super) async fn try_lock(&mut self, process: &mut Process) -> Exit<bool> {
        let parent = self.directory;
        Ok(match self.kind {
            Kind::Advisory(space) => {
                let token = match self.token {
                    Some(token) => token,
                    None => process.open(parent, TOKEN, if space == LockSpace::Whole { READ } else { WRITE }).await?,
                };
                self.token = Some(token);
                let kind = Some(LockKind::Exclusive);
                let lock = Lock { space, owner: token.handle.0, pid: 1, start: 0, end: i64::MAX as u64, kind };
                let waits = process.prng.chance(2, 3);
                process.lock(token, lock, waits).await?
            }
            Kind::Mkdir => unless(Exists, process.mkdir(parent, LOCK).await)?.is_some(),
            Kind::Exclusive => unless(Exists, process.save(parent, LOCK, Bytes::new()).await)?.is_some(),
            Kind::Link => {
                let inode = process.lookup(parent, TOKEN).await?;
                unless(Exists, process.call(Call::Link { inode, parent, name: name(LOCK) }).await)?.is_some()
            }
            Kind::Rename => unless(NotFound, process.rename(parent, TOKEN, LOCK).await)?.is_some(),
        })
    }

    pub(super) async fn unlock(&mut self, process: &mut Process) -> Exit<()> {
        let parent = self.directory;
        match self.kind {
            Kind::Advisory(_) => {
                process.unlock().await?;
                match self.token.take_if(|_| !self.keeps_open) {
                    Some(token) => process.close(token).await,
                    None => Ok(()),
                }
            }
            Kind::Mkdir => {
                process.call(Call::RemoveDirectory { parent, name: name(LOCK), found: None }).await.map(drop)
            }
            Kind::Exclusive | Kind::Link => process.unlink(parent, LOCK).await,
            Kind::Rename => process.rename(parent, LOCK, TOKEN).await,
        }
    }
}
