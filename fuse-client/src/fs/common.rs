//! The state that several parts of the file system use.

use super::calls::Calls;
use super::retries::Retries;
use super::view::MountView;
use crate::cache::Cache;
use crate::handles::Handles;
use crate::volume::Volume;
use std::sync::Arc;

/// What the parts are built from. Only constructors take it: each part keeps the ones that it uses.
pub(super) struct Common {
    pub volume: Arc<dyn Volume>,
    pub view: Arc<MountView>,
    pub cache: Arc<Cache>,
    pub handles: Arc<Handles>,
    pub retries: Arc<Retries>,
    pub calls: Arc<Calls>,
}

impl Common {
    pub fn new(volume: Arc<dyn Volume>) -> Self {
        Self::with_view(volume, Arc::default())
    }

    /// For a second volume in the same mount.
    pub fn with_view(volume: Arc<dyn Volume>, view: Arc<MountView>) -> Self {
        let cache = Arc::<Cache>::default();
        let retries = Retries::new(&volume, &cache);
        let calls = Calls::new(&volume, &view, &cache, &retries);
        Self { volume, view, cache, handles: Arc::default(), retries, calls }
    }
}
