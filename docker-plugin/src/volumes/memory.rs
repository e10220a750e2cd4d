//! An in-memory cluster and host, for tests of the handlers.

use super::{Created, Failure, Takeover, Usage, Use, Used, User, Volume, Volumes};
use crate::options::{Access, Wanted};
use holdfast_volume::VolumeError;
use holdfast_wire::pools::Pools;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// Copies that this cluster keeps.
pub(crate) const REPLICAS: u32 = 3;

#[derive(Debug, Default)]
pub(crate) struct State {
    pub volumes: BTreeMap<String, Volume>,
    /// Mounted on this host.
    pub mounted: BTreeSet<String>,
    /// Used by running containers.
    pub in_use: BTreeSet<String>,
    /// Held by another host, so that a deferred takeover mounts them as a guest.
    pub held_elsewhere: BTreeSet<String>,
    /// Volumes that have a guest on a lost host.
    pub with_silent_guest: BTreeSet<String>,
    /// The cluster does not answer.
    pub is_down: bool,
    /// Calls that failed for that reason.
    pub unanswered: usize,
    /// Mounts on other hosts.
    pub others: BTreeMap<String, Vec<User>>,
    /// Error texts by call name; such a call fails until its entry is removed.
    pub failing: BTreeMap<&'static str, &'static str>,
    /// Mounts that wait to be let through.
    pub waiting: usize,
    /// The calls so far, in order.
    pub done: Vec<String>,
}

/// Shared with the test.
#[derive(Clone, Debug)]
pub(crate) struct Memory {
    pub state: Arc<Mutex<State>>,
    /// Each mount takes a permit, and waits if there is none.
    pub mounts_let_through: Arc<Semaphore>,
}

impl Memory {
    pub fn new() -> Self {
        Self { state: Arc::default(), mounts_let_through: Arc::new(Semaphore::new(Semaphore::MAX_PERMITS)) }
    }

    fn call(&self, call: &'static str, name: &str) -> Result<MutexGuard<'_, State>, Failure> {
        let mut state = self.state.lock();
        if state.is_down {
            state.unanswered += 1;
            return Err(VolumeError::Unavailable { reason: "no leader".into() }.into());
        }
        if let Some(reason) = state.failing.get(call) {
            return Err((*reason).into());
        }
        state.done.push(format!("{call} {name}"));
        Ok(state)
    }

    fn at(name: &str) -> PathBuf {
        PathBuf::from("/memory").join(name)
    }
}

impl Volumes for Memory {
    async fn replicas(&self) -> Result<u32, Failure> {
        Ok(REPLICAS)
    }

    async fn pools(&self) -> Result<Pools, Failure> {
        Ok(Pools::default())
    }

    async fn find(&self, name: &str) -> Result<Option<Volume>, Failure> {
        Ok(self.call("find", name)?.volumes.get(name).cloned())
    }

    async fn list(&self) -> Result<Vec<Volume>, Failure> {
        Ok(self.call("list", "")?.volumes.values().cloned().collect())
    }

    async fn create(&self, name: &str, wanted: &Wanted) -> Result<Created, Failure> {
        let volume = Volume {
            name: name.into(),
            size_bytes: wanted.size_bytes,
            replicas: wanted.replicas.filter(|copies| *copies != REPLICAS),
            pool: Default::default(),
            former: Default::default(),
            access: wanted.access.unwrap_or(Access::Shared),
            read_only: wanted.read_only.unwrap_or(false),
            notify: wanted.notify,
            open: wanted.open.unwrap_or_default(),
            from: wanted.from.clone(),
            schedule: wanted.schedule.clone().unwrap_or_default(),
            rates: wanted.rates.after(holdfast_volume::Rates::default()),
            browse_snapshots: wanted.browse_snapshots.unwrap_or(false),
        };
        let mut state = self.call("create", name)?;
        if state.volumes.contains_key(name) {
            return Ok(Created::Exists);
        }
        state.volumes.insert(name.into(), volume);
        Ok(Created::New)
    }

    async fn delete(&self, name: &str) -> Result<(), Failure> {
        self.call("delete", name)?.volumes.remove(name);
        Ok(())
    }

    async fn usage(&self, name: &str) -> Result<Usage, Failure> {
        let state = self.call("usage", name)?;
        let here = || User { host: "here".into(), mount_point: format!("/memory/{name}"), generation: 0, alive: true };
        let mut users = state.others.get(name).cloned().unwrap_or_default();
        let is_here = state.mounted.contains(name);
        users.extend(is_here.then(here));
        Ok(Usage { used: is_here.then_some(Used { bytes: 4096, inodes: 2 }), users })
    }

    async fn mount(&self, volume: &Volume, _: Takeover) -> Result<PathBuf, Failure> {
        self.state.lock().waiting += 1;
        self.mounts_let_through.acquire().await.expect("open").forget();
        self.state.lock().waiting -= 1;
        self.call("mount", &volume.name)?.mounted.insert(volume.name.clone());
        Ok(Self::at(&volume.name))
    }

    async fn unmount(&self, name: &str) -> Result<(), Failure> {
        let mut state = self.state.lock();
        // An unmount without effect is not recorded.
        if !state.mounted.contains(name) {
            return Ok(());
        }
        if let Some(reason) = state.failing.get("unmount") {
            return Err((*reason).into());
        }
        state.done.push(format!("unmount {name}"));
        state.mounted.remove(name);
        Ok(())
    }

    fn is_guest(&self, name: &str) -> bool {
        let state = self.state.lock();
        state.mounted.contains(name) && state.held_elsewhere.contains(name)
    }

    async fn is_held_elsewhere(&self, name: &str) -> Result<bool, Failure> {
        Ok(self.call("find holder", name)?.held_elsewhere.contains(name))
    }

    async fn detach_silent_guests(&self, name: &str) -> Result<(), Failure> {
        self.state.lock().with_silent_guest.remove(name);
        Ok(())
    }

    async fn take_over(&self, name: &str, _: u64) -> Result<(), Failure> {
        self.call("take over", name)?.held_elsewhere.remove(name);
        Ok(())
    }

    async fn use_here(&self, name: &str) -> Result<Use, Failure> {
        Ok(if self.state.lock().in_use.contains(name) { Use::PresentMount } else { Use::None })
    }

    fn mounted_at(&self, name: &str) -> Option<PathBuf> {
        self.state.lock().mounted.contains(name).then(|| Self::at(name))
    }

    fn mounted(&self) -> Vec<String> {
        self.state.lock().mounted.iter().cloned().collect()
    }
}
