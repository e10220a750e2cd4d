//! Keeps each server's last report on its data directories, for `holdfast status` and for the retirement of a disk key.
//!
//! Every server reports to every metadata server. The list is in a file, so that it also has the servers that have been
//! down since before this one's start.

use holdfast_wire::authority::Holder;
use holdfast_wire::codec;
use holdfast_wire::encryption::Directories;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::watch;

/// The file's name in the data directory.
const NAME: &str = "DIRECTORIES";
/// Enough for a hundred disks with long errors. The list of a thousand usual servers fits into a message.
const REPORT_BYTES_MAX: usize = 256 << 10;

/// This server's list, and its file.
pub(crate) struct Register {
    known: watch::Sender<BTreeMap<Holder, Directories>>,
    path: PathBuf,
}

impl Register {
    /// Reads the file. A damaged one counts as empty.
    pub fn open(data: &Path) -> Arc<Self> {
        let path = data.join(NAME);
        let saved: Vec<Directories> =
            std::fs::read(&path).ok().and_then(|bytes| codec::decode(&bytes).ok()).unwrap_or_default();
        let known = watch::Sender::new(saved.into_iter().map(|report| (report.server, report)).collect());
        Arc::new(Self { known, path })
    }

    /// Takes a server's report on itself.
    pub fn hear(&self, from: Holder, mut report: Directories) {
        if from != report.server || codec::encode(&report).len() > REPORT_BYTES_MAX {
            return;
        }
        self.known.send_if_modified(|known| {
            report.recall(known.get(&from));
            let unstamped = |report: &Directories| Directories { stamp: 0, ..report.clone() };
            let is_news = known.get(&from).map(unstamped) != Some(unstamped(&report));
            known.insert(from, report);
            is_news
        });
    }

    /// The last report of each server.
    pub fn all(&self) -> Vec<Directories> {
        self.known.borrow().values().cloned().collect()
    }

    /// Takes this server's `own` reports, gives each change to `tell`, and saves it, until it is aborted.
    pub async fn run(self: Arc<Self>, mut own: watch::Receiver<Option<Directories>>, tell: impl Fn(Vec<Directories>)) {
        let mut changes = self.known.subscribe();
        own.mark_changed();
        changes.mark_changed();
        loop {
            tokio::select! {
                Ok(()) = own.changed() => {
                    let report = own.borrow_and_update().clone();
                    report.into_iter().for_each(|report| self.hear(report.server, report));
                }
                _ = changes.changed() => {
                    let all = self.all();
                    // A plain cluster has nothing to remember, and an earlier release must find no new file.
                    let is_needed = self.path.exists() || all.iter().any(|report| report.wants_encryption);
                    let (path, content) = (self.path.clone(), codec::encode(&all));
                    tell(all);
                    if is_needed {
                        // Other code reports a disk that is full or has failed.
                        let _ = tokio::task::spawn_blocking(move || holdfast_durable::replace(&path, &content)).await;
                    }
                }
            }
        }
    }
}
