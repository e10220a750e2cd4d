//! The handlers of the engine's calls.
//!
//! * Calls for one volume are serialized; calls for different volumes run concurrently.
//! * A Mount is counted after its volume is mounted, and an Unmount is counted before the volume is unmounted. So after
//!   a crash at any point, [`Plugin::reconcile`] removes every unused mount and no counted one.
//! * A mount that a container uses is never removed, whatever the count says: the engine also sends Unmount after a
//!   failed Mount.
//! * A Mount whose caller has disconnected is not counted, because no Unmount would follow.
//! * `Get` and `List` are answered from the [`Catalog`] during an outage, and Mount waits for the cluster.

use crate::catalog::{Catalog, Guess};
use crate::engine::Engine;
use crate::engine_api::EngineApi;
use crate::error::{CallError, failed};
use crate::existing::as_wanted;
use crate::metrics::Metrics;
use crate::options::Wanted;
use crate::propagation::Propagation;
use crate::requests::{Requests, RequestsError};
use crate::restarts::Restarts;
use crate::status::{Shown, Status, Unconfirmed};
use crate::users::needs_takeover;
use crate::volumes::{Cause, Created, Failure, Takeover, Use, User, Volume, Volumes};
use holdfast_mounts::gate::{Question, Verdict};
use holdfast_volume::{VolumeError, volume_name};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::sync::Mutex as AsyncMutex;

/// How long `Get` and `List` wait for one answer from the cluster: normally, and once an outage is known. The engine
/// calls `Get` several times for each container.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(12);
const LOOKUP_TIMEOUT_IN_OUTAGE: Duration = Duration::from_secs(2);
/// The pause between attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Runs blocking work on another thread.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))
}

/// The sender of a call.
pub trait Caller: Send + Sync {
    /// Whether it has stopped waiting for the answer.
    fn has_gone(&self) -> bool;

    /// The calling engine, if its process is visible.
    fn engine(&self) -> Option<Engine>;
}

/// The state behind the engine's calls.
#[derive(Debug)]
pub struct Plugin<V> {
    volumes: V,
    /// Changed only on blocking threads, because each change is synced.
    requests: Arc<Mutex<Requests>>,
    catalog: Arc<Mutex<Catalog>>,
    /// For each guest mount, the ids of the open requests that got it. Older requests belong to fenced containers. They
    /// must not keep the guest mounted, because the holder cannot cache while a guest exists.
    guests: Mutex<HashMap<String, Vec<String>>>,
    /// One lock for each volume with a call in flight.
    locks: Mutex<HashMap<String, Weak<AsyncMutex<()>>>>,
    /// How long Mount waits for the cluster.
    mount_wait: Duration,
    restarts: Restarts,
    propagation: Propagation,
    metrics: Metrics,
}

impl<V: Volumes> Plugin<V> {
    /// Creates a plugin for `volumes`.
    pub fn new(volumes: V, requests: Requests, catalog: Catalog, mount_wait: Duration, metrics: Metrics) -> Self {
        let requests = Arc::new(Mutex::new(requests));
        let catalog = Arc::new(Mutex::new(catalog));
        Self {
            volumes,
            requests,
            catalog,
            guests: Default::default(),
            locks: Default::default(),
            mount_wait,
            restarts: Default::default(),
            propagation: Propagation::default(),
            metrics,
        }
    }

    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// The lock that serializes a volume's calls.
    fn lock_of(&self, name: &str) -> Arc<AsyncMutex<()>> {
        let mut locks = self.locks.lock();
        if let Some(lock) = locks.get(name).and_then(Weak::upgrade) {
            return lock;
        }
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = Arc::new(AsyncMutex::new(()));
        locks.insert(name.to_owned(), Arc::downgrade(&lock));
        lock
    }

    fn count(&self, name: &str) -> usize {
        self.requests.lock().count(name)
    }

    /// Changes the open requests on a blocking thread.
    async fn keep<T: Send + 'static>(
        &self,
        change: impl FnOnce(&mut Requests) -> Result<T, RequestsError> + Send + 'static,
    ) -> Result<T, CallError> {
        let requests = Arc::clone(&self.requests);
        Ok(blocking(move || change(&mut requests.lock())).await?)
    }

    /// Changes the catalog, and saves it.
    async fn note<T: Send + 'static>(&self, change: impl FnOnce(&mut Catalog) -> T + Send + 'static) -> T {
        let catalog = Arc::clone(&self.catalog);
        blocking(move || {
            let mut catalog = catalog.lock();
            let result = change(&mut catalog);
            catalog.save();
            result
        })
        .await
    }

    /// Records whether a volume exists.
    async fn note_answer(&self, name: &str, exists: bool) {
        let name = name.to_owned();
        self.note(move |catalog| catalog.answered(&name, exists, Instant::now())).await;
    }

    /// Limits the wait for a lookup that has a fallback.
    async fn briefly<T>(&self, asked: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
        let limit = if self.catalog.lock().is_in_outage() { LOOKUP_TIMEOUT_IN_OUTAGE } else { LOOKUP_TIMEOUT };
        let late = |_| Err(VolumeError::Unavailable { reason: format!("no answer within {limit:?}") }.into());
        tokio::time::timeout(limit, asked).await.unwrap_or_else(late)
    }

    async fn use_here(&self, name: &str) -> Result<Use, CallError> {
        self.volumes.use_here(name).await.map_err(failed(format!("cannot see which containers use volume {name:?}")))
    }

    /// How many containers need a volume mounted: the counted ones, or 1 if an uncounted one uses it.
    async fn containers(&self, name: &str) -> Result<usize, CallError> {
        match self.count_that_matters(name).await? {
            0 => Ok(usize::from(self.use_here(name).await? == Use::PresentMount)),
            count => Ok(count),
        }
    }

    /// Unmounts a volume unless a container needs it.
    async fn unmount_if_unused(&self, name: &str) -> Result<(), CallError> {
        let is_idle_guest = self.guests.lock().get(name).is_some_and(Vec::is_empty) && self.volumes.is_guest(name);
        if is_idle_guest || self.containers(name).await? == 0 {
            self.volumes.unmount(name).await.map_err(failed(format!("cannot unmount volume {name:?}")))?;
            self.guests.lock().remove(name);
        }
        Ok(())
    }

    /// Counts a volume's open requests. First drops them if their engines have all ended and no container's mount table
    /// shows the volume. A live engine's requests always count, because it may still be starting the container.
    async fn count_that_matters(&self, name: &str) -> Result<usize, CallError> {
        let count = self.count(name);
        let left_behind = || self.requests.lock().are_left_behind(name);
        if count == 0 || !left_behind() {
            return Ok(count);
        }
        if self.use_here(name).await? != Use::None {
            return Ok(count);
        }
        tracing::info!(
            volume = name,
            requests = count,
            "dropping the requests of an ended engine; no container uses the volume"
        );
        let volume = name.to_owned();
        self.keep(move |requests| requests.forget(&volume)).await?;
        Ok(0)
    }

    async fn find(&self, name: &str) -> Result<Volume, CallError> {
        if name.is_empty() {
            return Err(CallError::Missing("Name"));
        }
        let found = self.volumes.find(name).await.map_err(failed(format!("cannot look for volume {name:?}")))?;
        self.found(name, found).await
    }

    async fn found(&self, name: &str, found: Option<Volume>) -> Result<Volume, CallError> {
        self.note_answer(name, found.is_some()).await;
        let missing = if self.catalog.lock().is_assumed(name) { CallError::NeverCreated } else { CallError::NoVolume };
        found.ok_or_else(|| missing(name.to_owned()))
    }

    /// Creates a volume, or accepts an existing one with matching options.
    ///
    /// # Errors
    /// When an option is invalid, the volume exists with other options, or the cluster refuses.
    pub async fn create(&self, name: &str, options: &BTreeMap<String, String>) -> Result<(), CallError> {
        let lock = self.lock_of(name);
        let _guard = lock.lock().await;
        self.create_locked(name, options).await
    }

    async fn create_locked(&self, name: &str, options: &BTreeMap<String, String>) -> Result<(), CallError> {
        let wanted = Wanted::parse(options)?;
        let usual = match wanted.replicas {
            Some(_) => Some(self.volumes.replicas().await.map_err(failed("cannot query the cluster's replica count"))?),
            None => None,
        };
        let matches = async |present: Volume| {
            let pools = match wanted.pool {
                Some(_) => self.volumes.pools().await.map_err(failed("cannot query the cluster's pools"))?,
                None => Default::default(),
            };
            as_wanted(&Volume { replicas: present.replicas.or(usual), ..present }, &wanted, &pools)
        };
        match self.find(name).await {
            Ok(present) => return matches(present).await,
            Err(CallError::NoVolume(_) | CallError::NeverCreated(_)) => {}
            Err(error) => return Err(error),
        }
        crate::options::refuse_slips(options)?;
        match self.volumes.create(name, &wanted).await.map_err(failed(format!("cannot create volume {name:?}")))? {
            Created::New => {
                tracing::info!(volume = name, ?wanted, "volume created");
                self.note_answer(name, true).await;
                Ok(())
            }
            // Another host has just created it.
            Created::Exists => matches(self.find(name).await?).await,
        }
    }

    /// Settles each name that was claimed during an outage: confirms it, creates its volume or drops the claim.
    pub async fn settle_claims(&self) {
        let names = self.catalog.lock().assumed();
        for name in names {
            let lock = self.lock_of(&name);
            let Ok(_guard) = lock.try_lock() else { continue };
            if let Err(error) = self.find_settled(&name).await {
                tracing::debug!(volume = name, %error, "the claimed name has no volume");
            }
        }
    }

    /// Finds a volume, and settles the claim of a name that the cluster does not have. The caller holds the lock.
    ///
    /// The engine sends no Create for a claimed name, but records the options of `docker volume create`. If it has
    /// some, the volume is created with them; otherwise the claim is dropped. If the plugin cannot ask the engine, the
    /// claim stays. Otherwise the user's next container would get a local volume instead of the one that the user
    /// believes was created.
    async fn find_settled(&self, name: &str) -> Result<Volume, CallError> {
        let found = self.briefly(self.volumes.find(name)).await;
        let never = match self.found(name, found.map_err(failed(format!("cannot look for volume {name:?}")))?).await {
            Err(never @ CallError::NeverCreated(_)) => never,
            settled => return settled,
        };
        let engine = self.catalog.lock().misled().filter(|engine| engine.is_alive());
        let Some(api) = engine.and_then(EngineApi::of) else { return Err(never) };
        match self.briefly(api.volume_options(name)).await {
            Ok(Some(options)) => match self.create_locked(name, &options).await {
                Err(error) if error.cause() != Cause::Unavailable => {
                    tracing::debug!(volume = name, %error, "cannot create the volume with the engine's options");
                    return Err(never);
                }
                created => created?,
            },
            Ok(None) => {
                tracing::warn!(
                    volume = name,
                    "the cluster has no volume of this name, which was used during an outage"
                );
                let name = name.to_owned();
                self.note(move |catalog| catalog.removed(&name)).await;
            }
            Err(error) => {
                tracing::debug!(volume = name, error, "cannot ask the engine for the volume's options");
                return Err(never);
            }
        }
        self.find(name).await
    }

    /// Deletes a volume. Succeeds if there is none, because the engine retries after a lost answer.
    ///
    /// # Errors
    /// When it is in use here or elsewhere, or the cluster refuses.
    pub async fn remove(&self, name: &str) -> Result<(), CallError> {
        let lock = self.lock_of(name);
        let _guard = lock.lock().await;
        match self.find(name).await {
            Ok(_) => self.delete(name).await?,
            Err(CallError::NoVolume(_) | CallError::NeverCreated(_)) => {}
            Err(error) => return Err(error),
        }
        let name = name.to_owned();
        self.note(move |catalog| catalog.removed(&name)).await;
        Ok(())
    }

    async fn delete(&self, name: &str) -> Result<(), CallError> {
        let count = self.containers(name).await?;
        if count > 0 {
            return Err(CallError::InUseHere { name: name.into(), count });
        }
        // A failed unmount may have left an uncounted mount.
        self.volumes.unmount(name).await.map_err(failed(format!("cannot unmount volume {name:?}")))?;
        let usage = self.volumes.usage(name).await.map_err(failed(format!("cannot ask who uses volume {name:?}")))?;
        if !usage.users.is_empty() {
            let by: Vec<String> = usage.users.iter().map(shown).collect();
            return Err(CallError::InUse { name: name.into(), by: by.join(", ") });
        }
        self.volumes.delete(name).await.map_err(failed(format!("cannot delete volume {name:?}")))?;
        tracing::info!(volume = name, "volume deleted");
        Ok(())
    }

    /// Mounts a volume for a request and returns the mount point. Waits for an unavailable cluster.
    ///
    /// # Errors
    /// When the volume does not exist or cannot be mounted, or the caller has disconnected. The request is then not
    /// open.
    pub async fn mount(&self, name: &str, id: &str, caller: &impl Caller) -> Result<PathBuf, CallError> {
        if id.is_empty() || name.is_empty() {
            return Err(CallError::Missing(if id.is_empty() { "ID" } else { "Name" }));
        }
        if caller.engine().is_some_and(|engine| self.propagation.misses(engine)) {
            return Err(CallError::Hidden);
        }
        let lock = self.lock_of(name);
        let deadline = Instant::now() + self.mount_wait;
        let mut previous = None;
        let error = loop {
            let error = match by_deadline(deadline, async { Ok(lock.lock().await) }).await {
                Ok(_guard) => match self.mount_once(name, id, caller, deadline).await {
                    Ok(at) => return Ok(at),
                    // During an outage a cleanup would only delay the answer; `reconcile` does it later.
                    Err(error) if error.cause() == Cause::Unavailable => error,
                    Err(error) => {
                        self.clean_up(name).await;
                        return Err(error);
                    }
                },
                Err(error) => error,
            };
            if Instant::now() + RETRY_PAUSE >= deadline || caller.has_gone() {
                // An attempt that the deadline has cut short says nothing about the cause.
                break previous.unwrap_or(error);
            }
            tracing::info!(volume = name, %error, "the mount waits");
            previous = Some(error);
            tokio::time::sleep(RETRY_PAUSE).await;
        };
        let Some(engine) = caller.engine() else { return Err(error) };
        Err(CallError::Outage { source: error.into(), mark: self.restarts.refused(engine, name, id) })
    }

    /// Whether the engine sees this plugin's mounts.
    pub(crate) fn propagation(&self) -> &Propagation {
        &self.propagation
    }

    /// Starts the containers whose Mount failed during an outage, if the cluster answers again.
    pub async fn restart_containers(&self) {
        self.restarts.resume(&self.volumes).await;
    }

    async fn mount_once(
        &self,
        name: &str,
        id: &str,
        caller: &impl Caller,
        deadline: Instant,
    ) -> Result<PathBuf, CallError> {
        let volume = by_deadline(deadline, self.find_settled(name)).await?;
        let by = caller.engine();
        // The engine mounts under an id that is still open if it was killed, or could not deliver the Unmount.
        self.count_that_matters(name).await?;
        let is_inherited = self.requests.lock().is_inherited(name, id);
        if is_inherited && by.is_some() && self.use_here(name).await? == Use::None {
            let volume = name.to_owned();
            let id = id.to_owned();
            self.keep(move |requests| requests.forget_id(&volume, &id)).await?;
        }
        // If the engine's process is not visible, the gate cannot tell its file accesses from its containers'.
        let takeover = if by.is_some() { Takeover::Deferred } else { Takeover::Now };
        let was_guest = self.volumes.is_guest(name);
        let mounted = async {
            self.volumes.mount(&volume, takeover).await.map_err(failed(format!("cannot mount volume {name:?}")))
        };
        let at = by_deadline(deadline, mounted).await?;
        if !was_guest && self.volumes.is_guest(name) {
            self.guests.lock().insert(name.to_owned(), Vec::new());
        }
        if caller.has_gone() {
            return Err(CallError::GivenUp(name.into()));
        }
        let volume = name.to_owned();
        let kept = id.to_owned();
        self.keep(move |requests| requests.add(&volume, &kept, by)).await?;
        self.guests.lock().entry(name.to_owned()).and_modify(|ids| ids.push(id.to_owned()));
        Ok(at)
    }

    /// Decides on a request that waits at the gate of a guest mount, and takes the volume over if it is a container's.
    /// `None`: the takeover has to be tried again, or the request is abandoned.
    pub async fn admit(&self, question: Question, is_abandoned: impl FnOnce() -> bool) -> Option<Verdict> {
        let is_asked = |name: &&str| volume_name(name).is_ok_and(|known| known == question.name);
        let name = self.requests.lock().volumes().find(is_asked).unwrap_or(&question.name).to_owned();
        let engines = self.requests.lock().engines(&name);
        let point = self.volumes.mounted_at(&name);
        let Question { thread, changes, generation, .. } = question;
        // Check without the volume's lock, because the call that holds the lock may be waiting for this request.
        if !blocking(move || needs_takeover(thread, changes, point.as_deref(), &engines)).await {
            return Some(Verdict::Pass);
        }
        let lock = self.lock_of(&name);
        let _guard = lock.lock().await;
        // This check must follow `needs_takeover`, which takes a caller that has already exited for a container.
        if is_abandoned() {
            return None;
        }
        let Err(error) = self.volumes.take_over(&name, generation).await else {
            self.guests.lock().remove(&name);
            return Some(Verdict::Open);
        };
        tracing::warn!(volume = name, thread, error, "cannot take the volume over");
        (Cause::of(&error) != Cause::Unavailable).then_some(Verdict::Refuse)
    }

    /// Where a volume is mounted on this host, if it is.
    pub fn path(&self, name: &str) -> Option<PathBuf> {
        self.volumes.mounted_at(name)
    }

    /// Closes a request, and unmounts the volume after the last one. Succeeds if the request was not open.
    ///
    /// # Errors
    /// When the volume cannot be unmounted. The request is closed anyway, and a retry attempts the unmount again.
    pub async fn unmount(&self, name: &str, id: &str) -> Result<(), CallError> {
        if name.is_empty() {
            return Err(CallError::Missing("Name"));
        }
        let lock = self.lock_of(name);
        let _guard = lock.lock().await;
        let volume = name.to_owned();
        let kept = id.to_owned();
        self.keep(move |requests| requests.remove(&volume, &kept)).await?;
        if let Some(ids) = self.guests.lock().get_mut(name)
            && let Some(at) = ids.iter().position(|other| other == id)
        {
            ids.swap_remove(at);
        }
        self.unmount_if_unused(name).await
    }

    /// The status of a volume.
    ///
    /// # Errors
    /// Only when the volume does not exist as far as the plugin can tell, because the engine reads any error that way.
    pub async fn get(&self, name: &str, caller: &impl Caller) -> Result<Shown, CallError> {
        let shown = self.show(name).await;
        let is_assumed = self.catalog.lock().is_assumed(name);
        if is_assumed && let Some(engine) = caller.engine() {
            self.note(move |catalog| catalog.claimed_to(engine)).await;
        }
        shown
    }

    async fn show(&self, name: &str) -> Result<Shown, CallError> {
        if name.is_empty() {
            return Err(CallError::Missing("Name"));
        }
        let unconfirmed =
            |error: String| Ok(Shown::Unconfirmed(Unconfirmed { containers_here: self.count(name), error }));
        let arrived = Instant::now();
        let found = loop {
            let asked = Instant::now();
            let error = match self.briefly(self.volumes.find(name)).await {
                Ok(found) => break found,
                Err(error) => failed(format!("cannot look for volume {name:?}"))(error),
            };
            if error.cause() == Cause::Refused {
                return Err(error);
            }
            let volume = name.to_owned();
            let is_counted = self.count(name) > 0;
            let guess = self.note(move |catalog| {
                catalog.failed(asked);
                if is_counted { Guess::Exists } else { catalog.guess(&volume, arrived, Instant::now()) }
            });
            match guess.await {
                Guess::Exists => return unconfirmed(error.to_string()),
                Guess::Absent => return Err(error),
                Guess::Wait => tokio::time::sleep(RETRY_PAUSE).await,
            }
        };
        let volume = match self.found(name, found).await {
            Err(error @ CallError::NeverCreated(_)) => return unconfirmed(error.to_string()),
            found => found?,
        };
        match self.briefly(self.volumes.usage(name)).await {
            Ok(usage) => Ok(Shown::Confirmed(Status::new(&volume, usage, self.count(name)))),
            Err(error) => unconfirmed(format!("cannot ask for the usage of {name:?}: {error}")),
        }
    }

    /// The names of all volumes: the cluster's, or during an outage those that were last seen.
    pub async fn list(&self) -> BTreeSet<String> {
        if let Err(error) = self.briefly(self.refresh()).await {
            tracing::warn!(error, "cannot list volumes; the engine gets the last known list");
        }
        self.catalog.lock().names()
    }

    /// Brings the catalog up to date.
    ///
    /// # Errors
    /// When the cluster does not answer.
    pub async fn refresh(&self) -> Result<(), Failure> {
        let asked = Instant::now();
        let volumes = self.volumes.list().await.inspect_err(|_| self.catalog.lock().failed(asked))?;
        let names = volumes.into_iter().map(|volume| volume.name).collect();
        self.note(move |catalog| catalog.listed(asked, names)).await;
        Ok(())
    }

    /// Removes mounts that no container needs. A killed plugin or engine leaves such mounts, as does a mount that
    /// finishes too late. A counted volume whose mount is missing or dead is mounted again for the next container. Also
    /// detaches the lost guests of the volumes that this host holds.
    pub async fn reconcile(&self) {
        for name in self.volumes.mounted() {
            let lock = self.lock_of(&name);
            // A volume with a call in flight is checked in the next round.
            let Ok(_guard) = lock.try_lock() else { continue };
            self.clean_up(&name).await;
        }
        // Without the locks, so that no call waits behind a slow cluster.
        for name in self.volumes.mounted() {
            if self.catalog.lock().is_in_outage() {
                return;
            }
            if let Err(error) = self.volumes.detach_silent_guests(&name).await {
                tracing::warn!(volume = name, error, "cannot detach the guests on lost hosts yet");
            }
        }
    }

    async fn clean_up(&self, name: &str) {
        if let Err(error) = self.unmount_if_unused(name).await {
            tracing::warn!(volume = name, %error, "cannot remove an unused mount yet");
        }
    }
}

/// Cancels a step of Mount at the deadline, so that the engine gets our error before its own timeout. Cancelling is
/// safe at any point, just as killing the plugin is.
async fn by_deadline<T>(deadline: Instant, step: impl Future<Output = Result<T, CallError>>) -> Result<T, CallError> {
    let late = |_| Err(failed("timed out")(VolumeError::Pending { what: "the mount".into() }.into()));
    tokio::time::timeout_at(deadline.into(), step).await.unwrap_or_else(late)
}

fn shown(user: &User) -> String {
    let state = if user.alive { "" } else { ", which is silent" };
    format!("mounted on host {} at {}{state}", user.host, user.mount_point)
}
