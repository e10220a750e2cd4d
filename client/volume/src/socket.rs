//! The Unix socket on which a plugin serves its orchestrator.
//!
//! * Only this user and root can ever connect: the plugin sets the socket's mode before it renames it into place.
//! * A plugin replaces an existing socket only if its owner has exited. If several start at once, only one binds it.
//! * A plugin leaves the socket file behind when it exits, because a successor may own the file by then. A client that
//!   finds the file also keeps retrying for a while.

use backon::Retryable;
use rustix::fs::{FlockOperation, Mode, OFlags};
use rustix::io::Errno;
use std::io;
use std::iter::repeat;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::net::{UnixListener, UnixStream};

/// How long to wait for plugins that start concurrently; each makes only a few system calls.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause between polls.
const PAUSE: Duration = Duration::from_millis(5);

/// Why a plugin cannot bind its socket.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    /// Another process serves the socket.
    #[error("{0} is already in use: is another plugin running? Stop it, or choose another socket")]
    Served(PathBuf),
    /// A system call failed.
    #[error("cannot serve on {path}: {source}")]
    Io {
        /// The socket's path.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

/// Listens at a path, creating its directory if needed. A stale socket is replaced atomically.
///
/// # Errors
/// [`ListenError`]; the existing file then stays. A file that is not a socket is never replaced.
pub async fn listen(path: &Path) -> Result<UnixListener, ListenError> {
    let failed = |source| ListenError::Io { path: path.into(), source };
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    std::fs::create_dir_all(folder).map_err(failed)?;
    // Held until the socket has its name. The kernel releases it if the process dies.
    let _lock = lock_folder(folder).await.map_err(failed)?;
    match UnixStream::connect(path).await {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) => {}
        // A server with a full backlog is alive too.
        Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(failed(error)),
        _ => return Err(ListenError::Served(path.into())),
    }
    if path.symlink_metadata().is_ok_and(|there| !is_socket(&there)) {
        return Err(failed(io::Error::new(io::ErrorKind::AlreadyExists, "the existing file is not a socket")));
    }
    // Hidden from Docker's engine, which looks for `*.sock`.
    let mut new = path.as_os_str().to_owned();
    new.push(".new");
    match std::fs::remove_file(&new) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed(error)),
        _ => {}
    }
    let listener = UnixListener::bind(&new).map_err(failed)?;
    std::fs::set_permissions(&new, std::fs::Permissions::from_mode(0o600)).map_err(failed)?;
    std::fs::rename(&new, path).map_err(failed)?;
    Ok(listener)
}

/// Locks a directory for binding sockets.
async fn lock_folder(folder: &Path) -> io::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let lock = rustix::fs::open(folder, flags, Mode::empty())?;
    let deadline = Instant::now() + LOCK_TIMEOUT;
    let take = || async { rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive) };
    take.retry(repeat(PAUSE)).when(|errno| *errno == Errno::WOULDBLOCK && Instant::now() < deadline).await?;
    Ok(lock)
}

fn is_socket(there: &std::fs::Metadata) -> bool {
    std::os::unix::fs::FileTypeExt::is_socket(&there.file_type())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn one_binder_wins_and_a_stale_socket_is_reused() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("new/plugin.sock");
        for round in 0..10 {
            let many: Vec<_> = (0..8)
                .map(|_| {
                    let path = path.clone();
                    tokio::spawn(async move { listen(&path).await })
                })
                .collect();
            let mut served = Vec::new();
            for one in many {
                match one.await.expect("no panic") {
                    Ok(listener) => served.push(listener),
                    Err(ListenError::Served(at)) => assert_eq!(at, path),
                    Err(error) => panic!("round {round}: {error}"),
                }
            }
            assert_eq!(served.len(), 1, "round {round}");
            UnixStream::connect(&path).await.expect("it is served");
            assert_eq!(path.metadata().expect("there").permissions().mode() & 0o777, 0o600);
        }
        let left: Vec<_> = std::fs::read_dir(path.parent().expect("a folder")).expect("read").flatten().collect();
        assert_eq!(left.len(), 1, "{left:?}");
    }

    #[tokio::test]
    async fn non_socket_file_is_not_removed() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("plugin.sock");
        std::fs::write(&path, "kept").expect("written");
        let refused = listen(&path).await.expect_err("refused").to_string();
        assert!(refused.contains("not a socket"), "{refused}");
        assert_eq!(std::fs::read_to_string(&path).expect("there"), "kept");
    }
}
