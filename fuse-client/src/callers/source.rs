//! The I/O behind all questions about other processes: `/proc`, and their memory.

use crate::device::{idmap, kernel};
use holdfast_types::InodeId;
use rustix::fs::{AtFlags, CWD, Dev, StatxFlags};
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};

/// A file as the kernel has cached it.
#[derive(Clone, Copy, Debug)]
pub struct CachedFile {
    pub device: Dev,
    pub inode: InodeId,
    pub size: u64,
}

/// What the kernel shows of processes. Paths are below `/proc`. `None`: the kernel refuses, or has no such thing.
pub trait Source: Send + Sync {
    /// A file's text. Bytes that are not UTF-8, as in the names of threads, are replaced.
    fn read(&self, path: &str) -> Option<String>;
    /// The text of a link.
    fn link(&self, path: &str) -> Option<String>;
    /// The file behind a link. Sends no request to any file system.
    fn target(&self, path: &str) -> Option<CachedFile>;
    /// The names in a directory that are numbers.
    fn numbers(&self, path: &str) -> Option<Vec<u32>>;
    /// Fills `buffer` from a thread's memory, up to the first unreadable byte. Returns the count.
    fn memory(&self, thread: u32, address: u64, buffer: &mut [u8]) -> Option<usize>;
    /// The id mappings of the mounts of a device that a thread can see.
    fn id_mappings(&self, thread: u32, device: Dev) -> Option<Vec<idmap::Mappings>>;
    /// Whether a thread has exited. A missing directory does not show that, because `hidepid` hides live threads.
    fn has_exited(&self, thread: u32) -> bool;
    /// Whether the kernel has all of these functions.
    fn has_functions(&self, names: &[&str]) -> Option<bool>;
}

/// A thread in the mount's PID namespace.
#[derive(Clone, Copy)]
pub struct Thread<'a> {
    pub source: &'a dyn Source,
    pub id: u32,
}

impl Thread<'_> {
    /// The path of one of its files. Those of the process would add up all threads.
    pub fn path(self, file: &str) -> String {
        format!("{0}/task/{0}/{file}", self.id)
    }

    pub fn read(self, file: &str) -> Option<String> {
        self.source.read(&self.path(file))
    }

    pub fn memory(self, address: u64, buffer: &mut [u8]) -> Option<usize> {
        self.source.memory(self.id, address, buffer)
    }
}

/// This host's kernel.
pub struct Proc;

fn in_proc(path: &str) -> PathBuf {
    Path::new("/proc").join(path)
}

impl Source for Proc {
    fn read(&self, path: &str) -> Option<String> {
        holdfast_mounts::read_proc(in_proc(path)).ok()
    }

    fn link(&self, path: &str) -> Option<String> {
        Some(std::fs::read_link(in_proc(path)).ok()?.to_string_lossy().into_owned())
    }

    fn target(&self, path: &str) -> Option<CachedFile> {
        let flags = AtFlags::STATX_DONT_SYNC | AtFlags::NO_AUTOMOUNT;
        let file = rustix::fs::statx(CWD, in_proc(path), flags, StatxFlags::INO | StatxFlags::SIZE).ok()?;
        let device = rustix::fs::makedev(file.stx_dev_major, file.stx_dev_minor);
        Some(CachedFile { device, inode: InodeId(file.stx_ino), size: file.stx_size })
    }

    fn numbers(&self, path: &str) -> Option<Vec<u32>> {
        let entries = std::fs::read_dir(in_proc(path)).ok()?.flatten();
        Some(entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect())
    }

    fn memory(&self, thread: u32, address: u64, buffer: &mut [u8]) -> Option<usize> {
        kernel::read_memory(thread, address, buffer).ok()
    }

    fn id_mappings(&self, thread: u32, device: Dev) -> Option<Vec<idmap::Mappings>> {
        idmap::of_mounts(&File::open(in_proc(&format!("{thread}/ns/mnt"))).ok()?, device)
    }

    fn has_exited(&self, thread: u32) -> bool {
        i32::try_from(thread).ok().and_then(Pid::from_raw).is_none_or(|id| test_kill_process(id) == Err(Errno::SRCH))
    }

    fn has_functions(&self, names: &[&str]) -> Option<bool> {
        let mut missing = names.to_vec();
        // The whole list has megabytes. A line is `address type function.suffix [module]`.
        for line in BufReader::new(File::open(in_proc("kallsyms")).ok()?).lines() {
            let line = line.ok()?;
            let function = line.split([' ', '.', '\t']).nth(2);
            missing.retain(|name| Some(*name) != function);
            if missing.is_empty() {
                return Some(true);
            }
        }
        Some(false)
    }
}
