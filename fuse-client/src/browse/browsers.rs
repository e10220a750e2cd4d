//! The open browsers of a mount.
//!
//! Invariants:
//! * At most [`BROWSERS_MAX`] are open. One with a call in flight is never closed for another, which waits instead.
//!   It takes no new calls once it has had its turn.
//! * A task of its own opens each browser and unmounts it, so a cancelled call leaves no session behind.

use super::catalog::Entry;
use super::nodes::Slot;
use foldhash::HashMap;
use holdfast_client::{Browsing, Call, Client, ClientError, HandleId, MountOptions, Notice, Notices, OpenMode, Reply};
use holdfast_types::InodeId;
use holdfast_wire::browsing::BROWSERS_MAX;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// A browser without a call for this long is closed.
const IDLE_MAX: Duration = Duration::from_mins(1);
/// A browser makes way for another once it has had no call for this long, or has had its [`TURN`]. Each new session is
/// a new cluster map, so too many readers must not replace each other's browsers at every call.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const TURN: Duration = Duration::from_secs(1);
/// A mount opens one browser in this time on average, and [`OPEN_BURST`] at once: enough for `ls -l` of a usual schedule.
const OPEN_INTERVAL: Duration = Duration::from_millis(100);
const OPEN_BURST: u32 = 64;
/// How often a call looks for a browser that can make way.
const POLL: Duration = Duration::from_millis(5);
/// How long a closed browser waits for the end of its session. That ends with the mount's at the latest.
const UNMOUNT_TIMEOUT: Duration = Duration::from_mins(1);

/// A browser's client. `None` until the attempt to open it is over.
type Connected = Option<Result<Client, ClientError>>;

/// A read-only client of one snapshot. It is unmounted when this is dropped.
pub(super) struct Browser {
    pub entry: Entry,
    client: watch::Receiver<Connected>,
    /// The handle of each open file, and how many of the kernel's files are known to share it.
    handles: Mutex<HashMap<InodeId, (HandleId, u32)>>,
    opened: Instant,
    used: Mutex<Instant>,
    /// It makes way for another once its calls are over.
    is_closing: AtomicBool,
}

impl Browser {
    pub async fn ask(&self, call: Call) -> Result<Reply, ClientError> {
        let result = self.client().await?.ask(call).await;
        *self.used.lock() = Instant::now();
        result
    }

    async fn client(&self) -> Result<Client, ClientError> {
        let mut client = self.client.clone();
        let connected = client.wait_for(Option::is_some).await.ok().and_then(|connected| connected.clone());
        connected.unwrap_or(Err(ClientError::Internal))
    }

    fn connected(&self) -> Option<Client> {
        self.client.borrow().clone()?.ok()
    }

    /// Opens a file for one more of the kernel's.
    pub async fn open(&self, inode: InodeId) -> Result<Reply, ClientError> {
        let reply = self.ask(Call::Open { inode, mode: OpenMode::default() }).await?;
        let Reply::Opened { handle, .. } = reply else { return Err(ClientError::Internal) };
        let mut handles = self.handles.lock();
        let (shared, users) = handles.entry(inode).or_insert((handle, 0));
        *users += 1;
        if *shared != handle {
            drop(handles);
            self.close(handle);
        }
        Ok(reply)
    }

    /// The handle of a file that the kernel has open, perhaps since an earlier browser.
    pub async fn handle(&self, inode: InodeId) -> Result<HandleId, ClientError> {
        loop {
            if let Some((handle, _)) = self.handles.lock().get(&inode) {
                return Ok(*handle);
            }
            self.open(inode).await?;
            // Several reads may have come here for the same open file.
            if let Some((_, users)) = self.handles.lock().get_mut(&inode) {
                *users = 1;
            }
        }
    }

    /// Closes one of the kernel's files. If that closes the handle too early, the next read opens it again.
    pub fn release(&self, inode: InodeId) {
        let mut handles = self.handles.lock();
        let Some((handle, users)) = handles.get_mut(&inode) else { return };
        *users -= 1;
        if *users == 0 {
            let handle = *handle;
            handles.remove(&inode);
            drop(handles);
            self.close(handle);
        }
    }

    fn close(&self, handle: HandleId) {
        if let Some(client) = self.connected() {
            client.call(Call::Release { handle }, drop);
        }
    }

    fn is_closing(&self) -> bool {
        self.is_closing.load(Ordering::Relaxed)
    }

    fn idle_for(self: &Arc<Self>) -> Option<Duration> {
        // Each call holds a reference, which it has taken under the table's lock.
        (Arc::strong_count(self) == 1).then(|| self.used.lock().elapsed())
    }
}

/// Is told of a browser that the cluster has refused or ended.
pub(super) type OnEnd = Box<dyn Fn(&Entry) + Send + Sync>;

/// The table of open browsers.
pub(super) struct Browsers {
    browsing: Arc<Browsing>,
    options: MountOptions,
    on_end: OnEnd,
    open: Mutex<BTreeMap<Slot, Arc<Browser>>>,
    /// When the browsers that were opened so far will have been paid for, at one in each [`OPEN_INTERVAL`].
    paid: Mutex<Instant>,
}

impl Browsers {
    pub fn new(browsing: Arc<Browsing>, options: MountOptions, on_end: OnEnd) -> Arc<Self> {
        Arc::new(Self { browsing, options, on_end, open: Mutex::default(), paid: Instant::now().into() })
    }

    /// A snapshot's browser, if it is open.
    pub fn get(&self, slot: Slot) -> Option<Arc<Browser>> {
        self.open.lock().get(&slot).filter(|browser| !browser.is_closing()).cloned()
    }

    /// Opens a snapshot's browser, once there is room for it.
    pub async fn open(self: &Arc<Self>, entry: &Entry) -> Arc<Browser> {
        loop {
            if let Some(browser) = self.try_open(entry) {
                return browser;
            }
            sleep(POLL).await;
        }
    }

    fn try_open(self: &Arc<Self>, entry: &Entry) -> Option<Arc<Browser>> {
        let mut open = self.open.lock();
        open.retain(|_, browser| !browser.is_closing() || browser.idle_for().is_none());
        if let Some(browser) = open.get(&entry.slot) {
            return (!browser.is_closing()).then(|| browser.clone());
        }
        let now = Instant::now();
        let mut paid = self.paid.lock();
        if *paid > now + OPEN_INTERVAL * OPEN_BURST || (open.len() >= BROWSERS_MAX && !make_room(&mut open)) {
            return None;
        }
        *paid = now.max(*paid) + OPEN_INTERVAL;
        let (connected, client) = watch::channel(None);
        let browser = Arc::new(Browser {
            entry: entry.clone(),
            client,
            handles: Mutex::default(),
            opened: now,
            used: now.into(),
            is_closing: AtomicBool::new(false),
        });
        open.insert(entry.slot, browser.clone());
        tokio::spawn(self.clone().run(entry.clone(), now, connected));
        Some(browser)
    }

    /// Removes a browser that has failed, so that the next call opens another.
    pub fn discard(&self, browser: &Browser) {
        self.discard_opened(&browser.entry, browser.opened);
    }

    fn discard_opened(&self, entry: &Entry, opened: Instant) {
        (self.on_end)(entry);
        self.open.lock().retain(|slot, browser| (*slot, browser.opened) != (entry.slot, opened));
    }

    /// Whether a browser's calls cannot finish until the cluster is repaired.
    pub fn has_outage(&self) -> bool {
        let clients: Vec<Client> = self.open.lock().values().filter_map(|browser| browser.connected()).collect();
        clients.iter().any(|client| !client.is_over() && client.has_outage())
    }

    /// The life of one browser.
    async fn run(self: Arc<Self>, entry: Entry, opened: Instant, connected: watch::Sender<Connected>) {
        let (client, notices) = match self.browsing.open(entry.id, self.options.clone()).await {
            Ok(both) => both,
            Err(error) => {
                connected.send_replace(Some(Err(error)));
                return self.discard_opened(&entry, opened);
            }
        };
        connected.send_replace(Some(Ok(client.clone())));
        let heeding = heed(&client, notices);
        tokio::pin!(heeding);
        loop {
            tokio::select! {
                () = &mut heeding => return self.discard_opened(&entry, opened),
                () = connected.closed() => break,
                () = sleep(IDLE_MAX / 4) => self.open.lock().retain(|_, browser| browser.idle_for() < Some(IDLE_MAX)),
            }
        }
        let unmounted = timeout(UNMOUNT_TIMEOUT, async { tokio::join!(client.unmount(), heeding) }).await;
        if unmounted.is_err() {
            tracing::debug!(snapshot = %entry.id, "a browser's session is not closed yet");
        }
    }
}

/// Closes an idle browser and returns true, or else has the oldest one finish its calls.
fn make_room(open: &mut BTreeMap<Slot, Arc<Browser>>) -> bool {
    let idle = open.iter().filter_map(|(slot, browser)| Some((browser.idle_for()?, *slot)));
    if let Some((_, slot)) = idle.filter(|(idle, _)| *idle >= PAUSE_MIN).max() {
        return open.remove(&slot).is_some();
    }
    // One that is still opening has had no turn.
    let connected = open.values().filter(|browser| browser.connected().is_some());
    if let Some(oldest) = connected.min_by_key(|browser| browser.opened)
        && oldest.opened.elapsed() >= TURN
    {
        oldest.is_closing.store(true, Ordering::Relaxed);
    }
    false
}

/// Answers a browser's notices until its session is over. The kernel may keep whatever it has of a snapshot.
async fn heed(client: &Client, mut notices: Notices) {
    while let Some(notice) = notices.recv().await {
        match notice {
            Notice::VolumeRecalled { event } => client.invalidated(event),
            Notice::WriteBack { event } => client.written_back(event),
            Notice::Grown { event, .. } => client.raised(event),
            Notice::SessionOver { .. } => return,
            _ => {}
        }
    }
}
