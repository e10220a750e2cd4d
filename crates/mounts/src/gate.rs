//! The protocol between a gated mount and the plugin that started it.
//!
//! A mount with the option `gate` asks its plugin about each request until the plugin opens the gate. The Docker plugin
//! uses this to take a single-writer volume over only when a container uses it. The two communicate through a directory
//! beside the mount point, because a mount that has left its plugin's container shares nothing else with the plugin:
//!
//! ```text
//! .gates/.socket   one connection for each question: "GENERATION THREAD read|change NAME\n",
//!                  answered by "pass\n", "open\n" or "refuse\n"
//! .gates/NAME      empty while the gate of the mount point NAME is closed, then the generation for which it is open
//! ```
//! The file lets a restarted worker see that the gate is open without asking a plugin that may be down.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

/// The gates of all mount points in one directory.
#[derive(Clone, Debug)]
pub struct Gates(PathBuf);

impl Gates {
    /// The gates of the mount points in `directory`.
    pub fn of(directory: &Path) -> Self {
        Self(directory.join(".gates"))
    }

    /// Listens for questions, in place of an earlier plugin.
    ///
    /// # Errors
    /// When the directory or the socket cannot be created.
    pub fn listen(&self) -> io::Result<UnixListener> {
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
        self.with_socket(|socket| {
            // If the old socket cannot be removed, `bind` reports it.
            let _ = std::fs::remove_file(socket);
            UnixListener::bind(socket)
        })
    }

    /// Connects to the plugin.
    ///
    /// # Errors
    /// When no plugin listens.
    pub fn connect(&self) -> io::Result<UnixStream> {
        self.with_socket(|socket| UnixStream::connect(socket))
    }

    /// Calls `act` with a short path to the socket, through the directory's descriptor. A socket's path is limited to
    /// 108 bytes, and the directory's own path may be longer.
    fn with_socket<T>(&self, act: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
        let directory = File::open(&self.0)?;
        act(Path::new(&format!("/proc/self/fd/{}/.socket", directory.as_raw_fd())))
    }

    /// Records that the gate of a mount point is closed.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn close(&self, name: &str) -> io::Result<()> {
        std::fs::write(self.0.join(name), "")
    }

    /// Records that a closed gate is open for the mount of this generation. Does nothing if the mount point has no gate.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn open(&self, name: &str, generation: u64) -> io::Result<()> {
        if self.is_closed(name) { std::fs::write(self.0.join(name), generation.to_string()) } else { Ok(()) }
    }

    /// Forgets the gate of a mount that is gone.
    pub fn remove(&self, name: &str) {
        // A leftover file is harmless: the next gated mount overwrites it.
        let _ = std::fs::remove_file(self.0.join(name));
    }

    /// Whether the mount point has a gate, and it is closed.
    pub fn is_closed(&self, name: &str) -> bool {
        std::fs::read(self.0.join(name)).is_ok_and(|text| text.is_empty())
    }

    /// Whether the gate is open for the mount of this generation.
    pub fn is_open(&self, name: &str, generation: u64) -> bool {
        std::fs::read_to_string(self.0.join(name)).is_ok_and(|text| text.parse() == Ok(generation))
    }
}

/// A request that waits at a closed gate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Question {
    /// The last component of the mount point.
    pub name: String,
    /// The generation of the mount's attachment.
    pub generation: u64,
    /// The calling thread; 0 if the mount cannot see it.
    pub thread: u32,
    /// Whether the request changes the volume or opens a file for writing.
    pub changes: bool,
}

impl Question {
    /// Encodes the question as a line of the protocol.
    pub fn line(&self) -> String {
        format!("{} {} {} {}\n", self.generation, self.thread, if self.changes { "change" } else { "read" }, self.name)
    }

    /// Parses a whole line.
    pub fn parse(line: &str) -> Option<Self> {
        let mut words = line.strip_suffix('\n')?.splitn(4, ' ');
        let generation = words.next()?.parse().ok()?;
        let thread = words.next()?.parse().ok()?;
        let changes = words.next()? != "read";
        Some(Self { name: words.next()?.to_owned(), generation, thread, changes })
    }
}

/// The plugin's answer. A plugin that cannot answer yet closes the connection, and the mount asks again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Serve this request; the gate stays closed.
    Pass,
    /// Serve this request and all later ones.
    Open,
    /// Fail this request.
    Refuse,
}

impl Verdict {
    /// Encodes the verdict as a line of the protocol.
    pub const fn line(self) -> &'static str {
        match self {
            Self::Pass => "pass\n",
            Self::Open => "open\n",
            Self::Refuse => "refuse\n",
        }
    }

    /// Parses a whole line.
    pub fn parse(line: &str) -> Option<Self> {
        [Self::Pass, Self::Open, Self::Refuse].into_iter().find(|verdict| verdict.line() == line)
    }
}
