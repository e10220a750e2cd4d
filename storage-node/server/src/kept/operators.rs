//! Stores the administrators and the revoked built-in credentials beside the data. A node that restarts while the
//! metadata service is lost needs them to answer the administrator who restores it, and no one else.
//!
//! It is best effort: without the file, the node knows only the built-in credentials until it has a map.

use crate::kept::{Format, KeptFile};
use holdfast_wire::credential::Operators;
use parking_lot::Mutex;
use std::path::PathBuf;
use std::sync::Arc;

const FILE: KeptFile<Operators> = KeptFile::new(".operators", Format::Bare);

/// The file in each of a node's disk directories.
pub(crate) struct OperatorsFile {
    directories: Vec<PathBuf>,
    newest: Mutex<Operators>,
    /// Serializes writes, so that an older list never overwrites a newer one.
    writing: Mutex<()>,
}

impl OperatorsFile {
    pub fn open(directories: Vec<PathBuf>) -> Self {
        let newest = Mutex::new(directories.iter().find_map(|directory| FILE.read(directory)).unwrap_or_default());
        Self { directories, newest, writing: Mutex::default() }
    }

    /// The list that was last read or taken.
    pub fn newest(&self) -> Operators {
        self.newest.lock().clone()
    }

    /// Starts to write the list, if it has changed.
    pub fn take(self: &Arc<Self>, operators: &Operators, runtime: &tokio::runtime::Handle) {
        let mut newest = self.newest.lock();
        if *newest != *operators {
            newest.clone_from(operators);
            let file = Arc::clone(self);
            runtime.spawn_blocking(move || file.write());
        }
    }

    fn write(&self) {
        let _writing = self.writing.lock();
        let newest = self.newest();
        for directory in &self.directories {
            FILE.save(directory, &newest);
        }
    }
}
