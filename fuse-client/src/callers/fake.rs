//! A kernel for tests, which shows only what a test has put there and refuses the rest.

use super::source::{CachedFile, Source};
use crate::device::idmap::Mappings;
use rustix::fs::Dev;
use std::collections::BTreeMap;

/// The process that has started the mount.
pub const PARENT: u32 = 2;

/// The texts of files and links, by their paths below `/proc`.
#[derive(Clone)]
pub struct Fake(BTreeMap<String, String>);

impl Fake {
    /// The kernel of a mount that runs as root in the host's PID namespace.
    pub fn permissive() -> Self {
        Self(BTreeMap::new())
            .with("self", &std::process::id().to_string())
            .with("self/status", &format!("PPid:\t{PARENT}\nCapEff:\t000001ffffffffff\n"))
            .with("kallsyms", "link_path_walk")
            .with_thread(PARENT, "syscall", "running\n")
            .with_thread(PARENT, "stack", "")
    }

    pub fn with(mut self, path: &str, text: &str) -> Self {
        self.0.insert(path.into(), text.into());
        self
    }

    pub fn with_thread(self, thread: u32, file: &str, text: &str) -> Self {
        self.with(&format!("{thread}/task/{thread}/{file}"), text)
    }

    /// As with `kernel.yama.ptrace_scope=3`, where a process may trace only itself.
    pub fn under_yama(mut self) -> Self {
        self.0.retain(|path, _| !path.ends_with("/syscall") && !path.ends_with("/stack"));
        self.with_thread(std::process::id(), "syscall", "running\n").with_thread(std::process::id(), "stack", "")
    }
}

impl Source for Fake {
    fn read(&self, path: &str) -> Option<String> {
        self.0.get(path).cloned()
    }

    fn link(&self, path: &str) -> Option<String> {
        self.read(path)
    }

    fn target(&self, _path: &str) -> Option<CachedFile> {
        None
    }

    fn numbers(&self, _path: &str) -> Option<Vec<u32>> {
        None
    }

    fn memory(&self, _thread: u32, _address: u64, _buffer: &mut [u8]) -> Option<usize> {
        None
    }

    fn id_mappings(&self, _thread: u32, _device: Dev) -> Option<Vec<Mappings>> {
        None
    }

    fn has_exited(&self, _thread: u32) -> bool {
        false
    }

    fn has_functions(&self, names: &[&str]) -> Option<bool> {
        self.read("kallsyms").map(|all| names.iter().all(|name| all.contains(name)))
    }
}
