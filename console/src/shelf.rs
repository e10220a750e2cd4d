//! The last listing of each backup target, for all open pages.
//!
//! * Only the cluster names the repositories that are read. No request of a page does.
//! * A listing reads every manifest, and S3 providers charge for that. So a target is listed only while a page asks,
//!   never twice at a time, and again only if it has probably changed or some time has passed.
//! * Nothing waits for a target, so one that hangs does not hide the others.

use anyhow::{Result, ensure};
use holdfast_admin::targets::Defined;
use holdfast_args::terminal::error::format_chain;
use holdfast_backup::{Error, HeldBackup, Listing};
use holdfast_types::Timestamp;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::os::unix::fs::FileTypeExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a listing and a failure are reused. Chosen by eye.
const LISTING_FRESH: Duration = Duration::from_secs(30);
const FAILURE_FRESH: Duration = Duration::from_secs(5);
/// A listing is also reused for this multiple of its duration, which bounds the load of a large repository.
const FRESH_FACTOR: u32 = 10;

/// What changes when a target may have other backups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stamp {
    /// The last success of a schedule that uses it.
    pub last_run: Option<Timestamp>,
    /// The number of this console's actions that have ended.
    pub actions: u64,
}

/// What a repository held.
pub struct Contents {
    pub listing: Listing,
    pub holds: Vec<HeldBackup>,
    pub listed: Instant,
    /// A target that has never been used has none yet, and that is no failure.
    pub has_repository: bool,
}

/// What is known of one target. It has neither field until its first listing has ended.
#[derive(Clone, Default)]
pub struct Known {
    pub contents: Option<Arc<Contents>>,
    /// Why the latest listing failed.
    pub error: Option<String>,
}

/// The listings of one console.
#[derive(Default)]
pub struct Shelf {
    /// By the target's name.
    slots: Mutex<BTreeMap<String, Slot>>,
}

struct Slot {
    defined: Defined,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    known: Known,
    is_listing: bool,
    /// The stamp from before the latest listing, and until when that is reused.
    fresh: Option<(Stamp, Instant)>,
}

impl Shelf {
    /// Forgets the targets that were removed or defined anew.
    pub fn keep_only(&self, targets: &BTreeMap<String, Defined>) {
        self.slots.lock().retain(|name, slot| targets.get(name) == Some(&slot.defined));
    }

    /// What is known of a target now. Starts a listing if one is due.
    pub fn read(&self, name: &str, defined: &Defined, stamp: Stamp) -> Known {
        let mut slots = self.slots.lock();
        let slot = slots.entry(name.into()).or_insert_with(|| Slot { defined: defined.clone(), state: Arc::default() });
        let mut state = slot.state.lock();
        if !state.is_listing && state.fresh.is_none_or(|(seen, until)| seen != stamp || until <= Instant::now()) {
            state.is_listing = true;
            tokio::spawn(refresh(slot.defined.clone(), stamp, Arc::clone(&slot.state)));
        }
        state.known.clone()
    }
}

async fn refresh(defined: Defined, stamp: Stamp, state: Arc<Mutex<State>>) {
    let began = Instant::now();
    let outcome = list(defined).await;
    let mut state = state.lock();
    let fresh = match outcome {
        Ok(contents) => {
            state.known = Known { contents: Some(Arc::new(contents)), error: None };
            LISTING_FRESH.max(began.elapsed() * FRESH_FACTOR)
        }
        Err(error) => {
            state.known.error = Some(format_chain(&error));
            FAILURE_FRESH
        }
    };
    state.is_listing = false;
    state.fresh = Some((stamp, Instant::now() + fresh));
}

async fn list(defined: Defined) -> Result<Contents> {
    if let Some(file) = &defined.target.key_file {
        let is_pipe = tokio::fs::metadata(file).await.is_ok_and(|found| found.file_type().is_fifo());
        ensure!(!is_pipe, "the key file {file} is a pipe, and a listing would take the key away from a backup");
    }
    let (listing, has_repository) = match defined.list().await {
        Err(error) if matches!(error.downcast_ref(), Some(Error::NoRepository(_))) => (Listing::default(), false),
        listed => (listed?, true),
    };
    Ok(Contents { holds: listing.holds(), listing, listed: Instant::now(), has_repository })
}
