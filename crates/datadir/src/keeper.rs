//! The data directories of one running server: unlocks and converts them, follows the key source, and reports.
//!
//! Invariants:
//! * A key that the kernel still has opens nothing. Otherwise a lost key would go unnoticed until the next boot.
//! * The keeper holds the key of each open directory, so a new key can replace a lost one for as long as it runs.
//! * Without [`KeyAction::Rotate`], a key is added only if the source also supplies one that opens the directory. So a
//!   wrong key is a finding, and never becomes a right one.

use crate::device;
use crate::directory::{self, Layout, LockedDirectory, is_encrypted, needs_key, protection, store_of, unlock_with};
use crate::error::Error;
use crate::key::Key;
use crate::slots::{DirectoryKey, Slots};
use crate::source::Encryption;
use bytes::Bytes;
use holdfast_rpc::Peer;
use holdfast_types::DiskId;
use holdfast_wire::admin::{AdminAnswer, AdminRequest};
use holdfast_wire::authority::Holder;
use holdfast_wire::control::ControlMessage;
use holdfast_wire::encryption::{Directories, Directory, DiskKeyRequest, KeyAction, Protection};
use holdfast_wire::extensions::Extensions;
use holdfast_wire::kind::Kind;
use parking_lot::Mutex;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};
use tokio::sync::watch;

/// The time between two readings of the key source, and the same while a key is missing.
const READ_EVERY: Duration = Duration::from_hours(1);
const READ_AGAIN: Duration = Duration::from_secs(5);
/// The first pause before a report is repeated, for a metadata server that is new or was down. It doubles up to
/// `REPORT_EVERY`.
const REPORT_AGAIN: Duration = Duration::from_millis(100);
const REPORT_EVERY: Duration = Duration::from_secs(30);
/// Its limit while there is no server to report to. A joining metadata server gets no data before its first report.
const REPORT_UNHEARD: Duration = Duration::from_secs(1);
const REPORT_DEADLINE: Duration = Duration::from_secs(2);

/// One of a server's data directories.
#[derive(Clone)]
pub struct Place {
    /// `None` for a metadata server's.
    pub disk: Option<DiskId>,
    /// As configured.
    pub path: PathBuf,
    /// What it holds.
    pub layout: Layout,
}

/// The data directories of one server. Its methods that are not `async` block on I/O.
pub struct Keeper {
    server: Holder,
    encryption: Mutex<Option<Encryption>>,
    state: Mutex<State>,
    report: watch::Sender<Option<Directories>>,
    is_stopping: AtomicBool,
}

struct State {
    /// The last reading of the source.
    supplied: Result<Vec<Key>, String>,
    entries: Vec<Entry>,
}

struct Entry {
    place: Place,
    key: Option<DirectoryKey>,
    /// Set while the server uses an encrypted directory.
    held: Option<LockedDirectory>,
    is_locked: bool,
    problem: Option<String>,
}

impl Entry {
    /// Makes an encrypted directory readable. Writes nothing.
    fn unlock(&mut self, supplied: &Result<Vec<Key>, String>) -> Result<(), Error> {
        let path = &self.place.path;
        let unlocked = needs_key(path).then(|| unlock_with(path, supplied, self.key.as_ref())).transpose();
        if std::mem::take(&mut self.is_locked) {
            self.problem = None;
        }
        match unlocked {
            Ok(key) => self.key = key.or(self.key.take()),
            Err(error) => {
                self.is_locked = error.is_about_key();
                self.problem = Some(error.to_string());
                return Err(error);
            }
        }
        Ok(())
    }

    /// Changes the slots of a directory that is in use. Durable on return.
    fn rewrap(&self, supplied: &[Key], action: KeyAction) -> Result<(), Error> {
        let path = &self.place.path;
        let (Some(held), Some(current), Some(_)) = (&self.key, supplied.first(), &self.held) else { return Ok(()) };
        // Another disk may have been mounted there, or none.
        if !needs_key(path) || unlock_with(path, &Ok(Vec::new()), Some(held)).is_err() {
            return Ok(());
        }
        let found = Slots::read(path).map_err(Error::at(path))?;
        let opens = |slots: &Slots| supplied.iter().any(|key| slots.unwrap(key).as_ref() == Some(held));
        if action != KeyAction::Rotate && found.as_ref().is_some_and(|slots| !opens(slots)) {
            return Ok(());
        }
        let mut slots = found.unwrap_or_default();
        slots.add(current, held);
        if let KeyAction::Retire(old) = action
            && old != current.fingerprint
        {
            slots.remove(old);
        }
        slots.write(path).map_err(Error::at(path))
    }
}

impl Keeper {
    /// Touches nothing.
    pub fn new(server: Holder, encryption: Option<Encryption>, places: Vec<Place>) -> Arc<Self> {
        let entry = |place| Entry { place, key: None, held: None, is_locked: false, problem: None };
        let state = Mutex::new(State { supplied: Ok(Vec::new()), entries: places.into_iter().map(entry).collect() });
        let encryption = Mutex::new(encryption);
        Arc::new(Self { server, encryption, state, report: watch::Sender::new(None), is_stopping: false.into() })
    }

    /// Reads the key source, and unlocks what it can. Writes nothing.
    ///
    /// # Errors
    /// If the server must wait: no encrypted directory has opened, and one is locked, or a new server's source has failed.
    pub fn unlock(&self) -> Result<(), Error> {
        let supplied = self.read_source();
        let state = &mut *self.state.lock();
        state.supplied = supplied;
        let errors: Vec<Error> = state.entries.iter_mut().filter_map(|it| it.unlock(&state.supplied).err()).collect();
        // Plain data stays in use, so that a wrong setting can be corrected while the cluster serves.
        let has_store = |entry: &Entry| entry.place.path.join(entry.place.layout.identity).exists();
        let source_error =
            state.supplied.clone().err().map(Error::Source).filter(|_| !state.entries.iter().any(has_store));
        let obstacle = errors.into_iter().find(Error::is_about_key).or(source_error);
        let obstacle = obstacle.filter(|_| state.entries.iter().all(|entry| entry.key.is_none()));
        if let Some(error) = &obstacle {
            for entry in state.entries.iter_mut().filter(|entry| !entry.is_locked) {
                (entry.is_locked, entry.problem) = (true, Some(error.to_string()));
            }
        }
        self.publish(state);
        obstacle.map_or(Ok(()), Err)
    }

    /// Repeats [`Self::unlock`] until it succeeds, and meanwhile reports to the metadata servers that `connect` returns.
    /// Returns false on shutdown.
    pub async fn await_key(
        self: &Arc<Self>,
        connect: impl FnOnce() -> Vec<Peer>,
        mut shutdown: watch::Receiver<bool>,
    ) -> bool {
        let attempt = async || {
            let keeper = Arc::clone(self);
            tokio::task::spawn_blocking(move || keeper.unlock().err().map(|error| error.to_string())).await.ok()?
        };
        let wait = async {
            let Some(mut obstacle) = attempt().await else { return };
            let servers = connect();
            let retry = async {
                let mut logged = String::new();
                loop {
                    if obstacle != logged {
                        tracing::error!(reason = obstacle, "waiting for the disk key; nothing is written meanwhile");
                    }
                    tokio::time::sleep(READ_AGAIN).await;
                    let Some(next) = attempt().await else { return tracing::info!("the disk key has arrived") };
                    logged = std::mem::replace(&mut obstacle, next);
                }
            };
            tokio::select! {
                () = retry => {}
                () = self.announce(|| servers.clone()) => {}
            }
            for server in servers {
                server.close().await;
            }
        };
        tokio::select! {
            () = wait => true,
            _ = shutdown.wait_for(|stop| *stop) => false,
        }
    }

    /// Makes a directory ready for its store, after [`Self::unlock`], and returns the store's path. With a key source, it
    /// converts a plain directory and encrypts a new one. The caller has judged that a blank one may get a store.
    ///
    /// # Errors
    /// [`Error`]. Plain data that cannot be converted is no error: it stays in use, and is reported.
    pub fn open(&self, disk: Option<DiskId>) -> Result<PathBuf, Error> {
        let state = &mut *self.state.lock();
        let entry = state.entries.iter_mut().find(|entry| entry.place.disk == disk).expect("a configured directory");
        entry.held = None;
        entry.problem = None;
        let opened = self.open_entry(entry, &state.supplied).map(|()| store_of(&entry.place.path));
        self.publish(state);
        opened
    }

    fn open_entry(&self, entry: &mut Entry, supplied: &Result<Vec<Key>, String>) -> Result<(), Error> {
        entry.unlock(supplied)?;
        let Place { path, layout, .. } = entry.place.clone();
        if is_encrypted(&path) {
            LockedDirectory::take(&path)?.finish(&layout, &self.is_stopping)?;
        }
        match self.convert(&entry.place, supplied) {
            Ok(key) => entry.key = key.or(entry.key.take()),
            Err(error) if needs_key(&path) || !path.join(layout.identity).exists() => return Err(error),
            Err(error) if self.is_stopping.load(Ordering::Relaxed) => return Err(error),
            Err(error) => {
                tracing::error!(%error, "cannot encrypt the directory; it stays in use as it is");
                entry.problem = Some(error.to_string());
            }
        }
        if is_encrypted(&path) {
            entry.held = Some(LockedDirectory::take(&path)?);
        }
        if let Err(error) = entry.rewrap(supplied.as_deref().unwrap_or_default(), KeyAction::Check) {
            tracing::warn!(%error, "cannot update the directory's wrapped key");
        }
        Ok(())
    }

    /// Encrypts a directory if the settings call for that, and returns its new key.
    fn convert(&self, place: &Place, supplied: &Result<Vec<Key>, String>) -> Result<Option<DirectoryKey>, Error> {
        let Place { path, layout, .. } = place;
        let Some(encryption) = self.settings() else { return Ok(None) };
        let Some(bytes) = directory::check(path, layout, &encryption)? else { return Ok(None) };
        let key = &supplied.as_ref().map_err(|reason| Error::Source(reason.clone()))?[0];
        let has_data = path.join(layout.identity).exists();
        tracing::info!(path = %path.display(), bytes, key = %key.fingerprint, "encrypting the directory");
        let held = LockedDirectory::take(path)?;
        let inner = held.encrypt(layout, key, &self.is_stopping)?;
        held.finish(layout, &self.is_stopping)?;
        if has_data {
            tracing::info!(path = %path.display(), "the directory is encrypted now, and its plain files are overwritten");
        }
        Ok(Some(inner))
    }

    /// Runs `open`, which calls [`Self::open`], off the runtime. A shutdown interrupts a conversion, and gives `None`.
    ///
    /// # Errors
    /// If `open` has panicked.
    pub async fn opening<T: Send + 'static, E: Send + 'static>(
        self: &Arc<Self>,
        mut shutdown: watch::Receiver<bool>,
        open: impl FnOnce(&Self) -> Result<T, E> + Send + 'static,
    ) -> Result<Option<Result<T, E>>, tokio::task::JoinError> {
        let keeper = Arc::clone(self);
        let mut opened = tokio::task::spawn_blocking(move || open(&keeper));
        tokio::select! {
            opened = &mut opened => return opened.map(Some),
            _ = shutdown.wait_for(|stop| *stop) => self.is_stopping.store(true, Ordering::Relaxed),
        }
        Ok(opened.await?.ok().map(Ok))
    }

    /// Lets go of a directory that the server no longer uses, so that its file system can be unmounted.
    pub fn close(&self, disk: Option<DiskId>) {
        let mut state = self.state.lock();
        state.entries.iter_mut().filter(|entry| entry.place.disk == disk).for_each(|entry| entry.held = None);
    }

    /// Reads the key source, acts on it, and answers with the new report. Changes are durable on return.
    pub fn act(&self, action: KeyAction) -> AdminAnswer {
        let supplied = self.read_source();
        let state = &mut *self.state.lock();
        state.supplied = supplied;
        let mut failure = None;
        for entry in &mut state.entries {
            if entry.is_locked {
                let _still_reported = entry.unlock(&state.supplied);
            }
            if let Err(error) = entry.rewrap(state.supplied.as_deref().unwrap_or_default(), action) {
                tracing::warn!(%error, "cannot update the directory's wrapped key");
                failure = Some(AdminAnswer::Refused(error.to_string()));
            }
        }
        let report = self.publish(state);
        failure.filter(|_| action != KeyAction::Check).unwrap_or(AdminAnswer::Directories(vec![report]))
    }

    /// The reports on the directories, from the first [`Self::unlock`] on.
    pub fn reports(&self) -> watch::Receiver<Option<Directories>> {
        self.report.subscribe()
    }

    /// Reads the key source every hour, and keeps the metadata `servers` informed. Never ends.
    pub async fn run(self: Arc<Self>, servers: impl Fn() -> Vec<Peer>) {
        let follow = async {
            let mut reports = self.reports();
            let is_troubled = |report: &Option<Directories>| {
                let lacks =
                    |report: &Directories| report.directories.iter().any(|it| it.is_locked || report.lacks_key_of(it));
                report.as_ref().is_some_and(lacks)
            };
            let mut was_troubled = false;
            loop {
                let troubled = async { reports.wait_for(is_troubled).await.is_ok() };
                let has_trouble = tokio::time::timeout(READ_EVERY, troubled).await.is_ok();
                if has_trouble {
                    if !std::mem::replace(&mut was_troubled, true) {
                        tracing::error!("the key source does not open every data directory; see `holdfast status`");
                    }
                    tokio::time::sleep(READ_AGAIN).await;
                }
                let keeper = Arc::clone(&self);
                let _ = tokio::task::spawn_blocking(move || keeper.act(KeyAction::Check)).await;
                was_troubled &= is_troubled(&reports.borrow());
            }
        };
        tokio::join!(follow, self.announce(servers));
    }

    /// Sends each new report to all metadata servers, and repeats it. Never ends.
    async fn announce(&self, servers: impl Fn() -> Vec<Peer>) {
        let mut reports = self.reports();
        let mut pause = REPORT_AGAIN;
        loop {
            let report = reports.borrow_and_update().clone();
            let servers = servers();
            let pause_max = if servers.is_empty() { REPORT_UNHEARD } else { REPORT_EVERY };
            let message = report.map(|report| AdminRequest::DiskKeys(DiskKeyRequest::Report(report.into())).encode());
            for (server, message) in servers.into_iter().filter_map(|server| Some((server, message.clone()?))) {
                match server.build() {
                    Some(_) => {
                        server.call_then(Kind::Admin as u16, message, Bytes::new(), REPORT_DEADLINE, drop);
                    }
                    // The first call connects.
                    None => server.call_then(Kind::Probe as u16, Bytes::new(), Bytes::new(), REPORT_DEADLINE, drop),
                }
            }
            let has_changed = tokio::time::timeout(pause, reports.changed()).await.is_ok();
            pause = if has_changed { REPORT_AGAIN } else { pause_max.min(pause * 2) };
        }
    }

    fn settings(&self) -> Option<Encryption> {
        self.encryption.lock().clone()
    }

    fn read_source(&self) -> Result<Vec<Key>, String> {
        let Some(former) = self.settings() else { return Ok(Vec::new()) };
        let settings = former.reloaded().unwrap_or(former);
        *self.encryption.lock() = Some(settings.clone());
        settings.read()
    }

    fn publish(&self, state: &State) -> Directories {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let last = self.report.borrow().as_ref().map_or(0, |report| report.stamp);
        let report = Directories {
            server: self.server,
            stamp: (now.as_millis() as u64).max(last + 1),
            wants_encryption: self.settings().is_some(),
            supplied: state.supplied.iter().flatten().map(|key| key.fingerprint).collect(),
            source_error: state.supplied.clone().err(),
            directories: state.entries.iter().map(|entry| self.describe(entry)).collect(),
            extensions: Extensions::default(),
        };
        self.report.send_replace(Some(report.clone()));
        report
    }

    fn describe(&self, entry: &Entry) -> Directory {
        let Place { disk, path, layout } = &entry.place;
        let settings = self.settings().unwrap_or_default();
        let has_data = path.join(layout.identity).exists() || is_encrypted(path);
        let slots = needs_key(path).then(|| Slots::read(path).ok().flatten()).flatten();
        let key_file = settings.key_file.filter(|_| slots.is_some() && !settings.allows_key_beside);
        Directory {
            disk: *disk,
            path: std::path::absolute(path).unwrap_or_default().to_string_lossy().into(),
            protection: if has_data { protection(path, settings.declared) } else { Protection::Unknown },
            keys: slots.map(|slots| slots.fingerprints()).unwrap_or_default(),
            is_locked: entry.is_locked,
            problem: entry.problem.clone(),
            is_beside_key: key_file.is_some_and(|file| device::is_beside(&file, path)),
        }
    }

    /// Reports the directories as they are now, such as after their stores were created.
    pub fn look(&self) {
        self.publish(&self.state.lock());
    }
}
