//! Handles a session that the cluster has ended: quarantines unsent writes, and kills processes that still use the
//! mount.
//!
//! * Each incident gets its own folder in the quarantine, with one sparse file per affected file and a description. The
//!   operator compares and copies the data by hand; nothing is sent to the cluster automatically.
//! * In an encrypted cluster, those files are in one sealed archive, which only the cluster can open.
//! * The folder's contents are durable before it gets its final name. A name that ends in `.partial` is incomplete.

use crate::callers::Callers;
use bytes::Bytes;
use holdfast_client::LostFile;
use holdfast_sealed::archive;
use holdfast_wire::encryption::SealingKey;
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs::File;
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// What callers see after the cluster has ended the mount's session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnLost {
    /// Every call fails with `EIO`.
    #[default]
    Error,
    /// Every call blocks until the unmount, or until the caller is killed.
    Block,
    /// As `Error`, and processes that have files open in the mount are killed.
    Kill,
}

/// The description of an incident.
const ABOUT: &str = "ABOUT.txt";
/// What it says beside a sealed archive.
const ABOUT_SEALED: &str = "These writes are encrypted, because their cluster is. An administrator of that cluster reads them with:\n\
                            holdfast admin quarantine THIS_FOLDER --to NEW_DIRECTORY\n";
/// Bytes to leave free on the quarantine's disk.
const KEPT_FREE: u64 = 64 << 20;
/// The most bytes of a file's path used in the name of its copy.
const NAME_BYTES_MAX: usize = 120;
/// The most ranges listed per file in the description.
const RANGES_NAMED: usize = 1_000;
/// The scan repeats until it finds no process, up to this many times, because a process may pass a descriptor on.
const KILL_ROUNDS: u32 = 20;
const KILL_PAUSE: Duration = Duration::from_millis(50);

/// The session that lost the writes, and why.
#[derive(Debug)]
pub struct Ended<'a> {
    /// Volume.
    pub volume: &'a str,
    pub session: u64,
    /// Where it was mounted.
    pub mount_point: &'a Path,
    /// Why the session ended.
    pub reason: &'a str,
    /// The key of an encrypted cluster.
    pub sealing_key: Option<SealingKey>,
}

/// The default quarantine directory.
pub fn quarantine() -> PathBuf {
    state_folder().join("quarantine")
}

/// Where mounts keep files on their host: system-wide for root, per user otherwise.
pub(crate) fn state_folder() -> PathBuf {
    let own = || {
        let state = std::env::var_os("XDG_STATE_HOME").filter(|state| !state.is_empty()).map(PathBuf::from);
        state.or_else(|| Some(PathBuf::from(std::env::var_os("HOME")?).join(".local/state")))
    };
    let base = if rustix::process::geteuid().is_root() { None } else { own() };
    base.unwrap_or_else(|| "/var/lib".into()).join("holdfast")
}

/// Saves lost writes durably, and returns the folder.
///
/// # Errors
/// Disk errors. [`io::ErrorKind::StorageFull`] if there is too little space, before anything is written.
pub fn keep(quarantine: &Path, ended: &Ended<'_>, lost: &[LostFile]) -> io::Result<PathBuf> {
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(quarantine)?;
    let bytes: u64 = lost.iter().map(LostFile::bytes).sum();
    let room = rustix::fs::statvfs(quarantine)?;
    if room.f_bavail.saturating_mul(room.f_frsize) < bytes + KEPT_FREE {
        return Err(io::Error::new(io::ErrorKind::StorageFull, format!("not enough free space for {bytes} bytes")));
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    // The pid avoids a collision with a worker that was killed during this step in the same second.
    let pid = std::process::id();
    let volume = harmless(ended.volume.as_bytes());
    let name = format!("{volume}-{}-{now}-{pid}", ended.session);
    let made = quarantine.join(format!("{name}.partial"));
    let folder = quarantine.join(name);
    std::fs::DirBuilder::new().mode(0o700).create(&made)?;
    let mut text = format!(
        "Writes to volume {} (session {}, mounted at {}) that had not reached the cluster when the session ended:\n{}\n\n\
         Each file here holds the unsent bytes at their original offsets, with holes between them. Other mounts may have changed the originals since.\n",
        holdfast_types::escape::name(ended.volume),
        ended.session,
        holdfast_types::escape::path(ended.mount_point),
        holdfast_types::escape::line(ended.reason)
    );
    let names: Vec<String> = lost.iter().map(name_of).collect();
    lost.iter().zip(&names).for_each(|(file, name)| describe(&mut text, file, name));
    let about = [(0, Bytes::from(text))];
    let copies = names.iter().zip(lost).map(|(name, file)| (name.as_str(), file.pieces.as_slice()));
    let mut files = [(ABOUT, about.as_slice())].into_iter().chain(copies);
    match ended.sealing_key {
        None => files.try_for_each(|(name, pieces)| write_plain(&made.join(name), pieces))?,
        Some(key) => {
            let mut sealed = archive::Writer::new(File::create_new(made.join(archive::FILE_NAME))?, key)?;
            files.try_for_each(|(name, pieces)| sealed.add(name, pieces))?;
            sealed.finish()?.sync_all()?;
            write_plain(&made.join(ABOUT), &[(0, ABOUT_SEALED.into())])?;
        }
    }
    File::open(&made)?.sync_all()?;
    std::fs::rename(&made, &folder)?;
    File::open(quarantine)?.sync_all()?;
    Ok(folder)
}

/// The name of a file's copy.
fn name_of(file: &LostFile) -> String {
    let known = file.path.as_deref().map(harmless).unwrap_or_default();
    if known.is_empty() { file.inode.to_string() } else { format!("{}-{known}", file.inode) }
}

/// Writes a new sparse file. Its content is durable on return.
fn write_plain(path: &Path, pieces: &[(u64, Bytes)]) -> io::Result<()> {
    let made = File::create_new(path)?;
    pieces.iter().try_for_each(|(at, piece)| made.write_all_at(piece, *at))?;
    made.sync_all()
}

fn describe(text: &mut String, file: &LostFile, name: &str) {
    let path = file.path.as_deref().map_or("unknown path".into(), String::from_utf8_lossy);
    let path = holdfast_types::escape::name(&path);
    // Writing to a string does not fail.
    let _ = write!(
        text,
        "\n{name}\n    {path} ({}); size {} on this mount, {} in the cluster\n",
        file.inode, file.size, file.committed
    );
    let mut ranges: Vec<(u64, u64)> = file.pieces.iter().map(|(at, piece)| (*at, at + piece.len() as u64)).collect();
    ranges.sort_unstable();
    ranges.dedup_by(|next, before| {
        let joins = next.0 <= before.1;
        if joins {
            before.1 = before.1.max(next.1);
        }
        joins
    });
    if ranges.is_empty() {
        let _ = writeln!(text, "    data beyond the cluster's size is unreachable: the new size was not committed");
    }
    for (from, to) in ranges.iter().take(RANGES_NAMED) {
        let _ = writeln!(text, "    bytes {from} to {to}");
    }
    if ranges.len() > RANGES_NAMED {
        let _ = writeln!(text, "    and {} more ranges", ranges.len() - RANGES_NAMED);
    }
}

/// Turns a path into a safe, readable file name. Keeps the end of a long path, which is the most informative part.
fn harmless(path: &[u8]) -> String {
    let path = &path[path.len().saturating_sub(NAME_BYTES_MAX)..];
    let plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"._-".contains(byte);
    path.iter().map(|byte| if plain(byte) { char::from(*byte) } else { '_' }).collect()
}

/// Kills the processes that have a file of the mount open or mapped, and returns their number. `device` is
/// `MAJOR:MINOR`. Processes in other containers are found only if they are visible in our `/proc`.
pub fn kill_users(device: &str) -> usize {
    let mut killed = BTreeSet::new();
    for _ in 0..KILL_ROUNDS {
        let users = Callers::host().users_of(device).unwrap_or_default();
        if users.is_empty() {
            break;
        }
        for user in users {
            if let Some(pid) = rustix::process::Pid::from_raw(user.cast_signed()) {
                // The process may already have exited.
                let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
                killed.insert(user);
            }
        }
        std::thread::sleep(KILL_PAUSE);
    }
    killed.len()
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::InodeId;

    fn lost() -> Vec<LostFile> {
        let pieces = vec![
            (4096, Bytes::from(vec![b'a'; 8192])),
            (0, Bytes::from_static(b"new")),
            (8192, Bytes::from(vec![b'b'; 10])),
        ];
        vec![
            LostFile {
                inode: InodeId(7),
                path: Some(Bytes::from_static(b"db/../wal 1")),
                size: 12_288,
                committed: 4096,
                pieces,
            },
            LostFile {
                inode: InodeId(8),
                path: None,
                size: 5,
                committed: 0,
                pieces: vec![(0, Bytes::from_static(b"hello"))],
            },
        ]
    }

    fn contents(folder: &Path) -> BTreeSet<(std::ffi::OsString, Vec<u8>)> {
        let entries = std::fs::read_dir(folder).expect("listed").flatten();
        entries.map(|entry| (entry.file_name(), std::fs::read(entry.path()).expect("read"))).collect()
    }

    #[test]
    fn a_sealed_quarantine_shows_no_name_or_content_and_opens_as_the_plain_one() {
        let [plain, sealed, opened] = [(); 3].map(|()| tempfile::tempdir().expect("a folder"));
        let pair = archive::new_pair();
        let ended = |sealing_key| Ended {
            volume: "main",
            session: 12,
            mount_point: Path::new("/mnt"),
            reason: "fenced",
            sealing_key,
        };
        let plain = keep(plain.path(), &ended(None), &lost()).expect("kept");
        let sealed = keep(sealed.path(), &ended(Some(pair.public)), &lost()).expect("kept");
        let visible = format!(
            "{:?}",
            contents(&sealed).iter().map(|(name, bytes)| (name, String::from_utf8_lossy(bytes))).collect::<Vec<_>>()
        );
        assert!(!["hello", "wal 1", "wal_1"].iter().any(|secret| visible.contains(secret)));
        let reader = archive::Reader::new(File::open(sealed.join(archive::FILE_NAME)).expect("opened")).expect("read");
        let secret = archive::shared_secret(&pair, reader.seal().sender).expect("a valid key");
        reader.extract(&secret, opened.path()).expect("extracted");
        assert!(contents(opened.path()) == contents(&plain));
    }

    #[test]
    fn lost_writes_are_quarantined_at_their_offsets_and_described() {
        let quarantine = tempfile::tempdir().expect("a folder");
        let ended = Ended {
            volume: "ma/in",
            session: 12,
            mount_point: Path::new("/mnt\n"),
            reason: "fenced by an administrator of \x1b[2J",
            sealing_key: None,
        };
        let folder = keep(&quarantine.path().join("q"), &ended, &lost()).expect("kept");
        let names: BTreeSet<String> = std::fs::read_dir(&folder)
            .expect("listed")
            .map(|entry| entry.expect("read").file_name().into_string().expect("plain"))
            .collect();
        assert_eq!(names, BTreeSet::from(["ABOUT.txt", "ino7-db_.._wal_1", "ino8"].map(String::from)));
        let first = std::fs::read(folder.join("ino7-db_.._wal_1")).expect("read");
        // Where two pieces overlap, the later one wins.
        let wanted = [b"new".to_vec(), vec![0; 4093], vec![b'a'; 4096], vec![b'b'; 10], vec![b'a'; 4086]].concat();
        assert!(first == wanted, "{} bytes", first.len());
        let about = std::fs::read_to_string(folder.join("ABOUT.txt")).expect("read");
        for part in [
            "volume ma/in",
            "session 12",
            r"mounted at /mnt\n)",
            r"fenced by an administrator of \u{1b}[2J",
            "db/../wal 1 (ino7); size 12288 on this mount, 4096 in the cluster",
            "bytes 0 to 3\n",
            "bytes 4096 to 12288\n",
        ] {
            assert!(about.contains(part), "{part:?} is not in {about}");
        }
        assert!(folder.file_name().expect("named").to_string_lossy().starts_with("ma_in-12-"));
    }
}
