//! The calls that are not completed, the lists on which they wait, and the ready queue.
//!
//! Invariants:
//! * A woken call starts again from the top within the same step, in the order in which it was parked.
//! * A call that may have taken effect, or consumed an error, under an ended session never starts again.

use crate::call::{Call, CallId, Caller};
use crate::journal::{Journal, Origin};
use crate::recovery_journal::{JournalRecords, Key, Kind};
use holdfast_types::{FileName, InodeId, Instant, Sequence};
use holdfast_wire::codec::CodecError;
use std::collections::BTreeMap;

const ENDED_AT: Key = Key(Kind::Session, 5, 0);

/// Why a call is parked. The kernel bounds the number of calls.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum WaitFor {
    /// The session is not attached, or is still recovering.
    Session,
    /// The feature level is unknown until the first cluster map arrives.
    Map,
    /// The release of the volume lease is in flight.
    VolumeRelease,
    /// A request for write leases is in flight, or about to be sent.
    Leases,
    /// A listing of this directory is in flight, which will fill the cache.
    Listing(InodeId),
    /// A turn in this directory is about to begin, or one on this inode is ending.
    Turn(InodeId),
    /// Another call is changing this name.
    Name(InodeId, FileName),
    /// A name of this inode is being removed.
    Removal(InodeId),
    /// The file is being truncated, zeroed, verified, closed or recalled.
    File(InodeId),
    /// This call would overtake earlier changes of the mount.
    Order(CallId),
    /// A request about the file's guard is in flight.
    Guard(InodeId),
    /// The right to grant a file's locks is moving between the mount and the service.
    LockDecider,
    /// The leader has yet to say whether the kernel's pages of a file are current.
    Revalidation,
    /// The mount pauses for a snapshot.
    Unpause,
    /// The volume is at one of its rate limits.
    Allowance,
}

/// An open that waits for another host's close.
#[derive(Clone, Copy)]
pub(crate) struct OpenWait {
    /// The start of the first wait.
    pub since: Instant,
    /// The newest query that waits at the service.
    pub request: u64,
}

struct Pending {
    call: Call,
    /// The kernel's request; 0 if there is none.
    request: u64,
    /// It may have taken effect, unless the ended session never got as far as this sequence.
    doubt: Option<Sequence>,
    open_wait: Option<OpenWait>,
    /// A snapshot or a rate limit has delayed it.
    was_held: bool,
    /// It has passed the rate limits.
    has_begun: bool,
    /// It has waited for the changes before it, or does so now.
    is_ordered: bool,
}

#[derive(Default)]
pub(crate) struct Calls {
    pending: BTreeMap<CallId, Pending>,
    parked: BTreeMap<WaitFor, Vec<(Caller, Call)>>,
    ready: Vec<(Caller, Call)>,
    newest_request: u64,
    /// The previous worker may have begun the requests up to this one.
    replayed_to: u64,
    /// An ended session, whose journal records are gone, may have begun the requests up to this one.
    ended_at: u64,
}

impl Calls {
    pub fn begin(&mut self, id: CallId, request: u64, call: &Call) {
        self.newest_request = self.newest_request.max(request);
        let pending = Pending {
            call: call.clone(),
            request,
            doubt: None,
            open_wait: None,
            was_held: false,
            has_begun: false,
            is_ordered: false,
        };
        let old = self.pending.insert(id, pending);
        assert!(old.is_none(), "{id:?} is in use");
    }

    /// Returns whether the call was pending.
    pub(super) fn end(&mut self, id: CallId) -> bool {
        self.pending.remove(&id).is_some()
    }

    /// Whether the caller still waits.
    pub fn is_pending(&self, caller: impl Into<Caller>) -> bool {
        self.get(caller).is_some()
    }

    /// A pending call, as it was made.
    pub fn get(&self, caller: impl Into<Caller>) -> Option<&Call> {
        self.pending.get(&caller.into().call()?).map(|pending| &pending.call)
    }

    pub fn any_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = &Call> {
        self.pending.values().map(|pending| &pending.call)
    }

    /// The pending calls, in the order in which they were made.
    pub fn all(&self) -> Vec<(CallId, Call)> {
        self.pending.iter().map(|(id, pending)| (*id, pending.call.clone())).collect()
    }

    /// The pending unmounts, whether they have begun or are parked.
    pub fn unmounts(&self) -> Vec<CallId> {
        self.pending.iter().filter(|(_, pending)| matches!(pending.call, Call::Unmount)).map(|(id, _)| *id).collect()
    }

    pub fn origin(&self, id: CallId) -> Option<Origin> {
        let pending = self.pending.get(&id).filter(|pending| pending.request > 0)?;
        Some(Origin { request: pending.request, call: <&'static str>::from(&pending.call).into() })
    }

    // ---- waiting ----

    pub fn park(&mut self, reason: WaitFor, caller: impl Into<Caller>, call: Call) {
        self.parked.entry(reason).or_default().push((caller.into(), call));
    }

    /// Parks a call although the cluster is well, so that the wait does not count against its timeout.
    pub fn hold(&mut self, reason: WaitFor, id: CallId, call: Call) {
        self.pending.entry(id).and_modify(|pending| pending.was_held = true);
        self.park(reason, id, call);
    }

    /// Returns true once after each [`Self::hold`].
    pub fn take_was_held(&mut self, id: CallId) -> bool {
        self.pending.get_mut(&id).is_some_and(|pending| std::mem::take(&mut pending.was_held))
    }

    pub fn has_begun(&self, id: CallId) -> bool {
        self.pending.get(&id).is_some_and(|pending| pending.has_begun)
    }

    pub fn set_begun(&mut self, id: CallId) {
        self.pending.entry(id).and_modify(|pending| pending.has_begun = true);
    }

    /// Returns true once. Later changes are concurrent with the call, and could starve it if it waited again.
    pub fn begin_ordering(&mut self, id: CallId) -> bool {
        self.pending.get_mut(&id).is_some_and(|pending| !std::mem::replace(&mut pending.is_ordered, true))
    }

    pub fn parked(&self, reason: &WaitFor) -> &[(Caller, Call)] {
        self.parked.get(reason).map_or(&[], Vec::as_slice)
    }

    pub fn unpark(&mut self, reason: &WaitFor) -> Vec<(Caller, Call)> {
        self.parked.remove(reason).unwrap_or_default()
    }

    /// Moves a wait list to the ready queue.
    pub fn wake(&mut self, reason: &WaitFor) {
        self.ready.extend(self.parked.remove(reason).into_iter().flatten());
    }

    /// Puts a call on the ready queue.
    pub fn restart(&mut self, caller: impl Into<Caller>, call: Call) {
        self.ready.push((caller.into(), call));
    }

    pub fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    pub fn take_ready(&mut self) -> Vec<(Caller, Call)> {
        std::mem::take(&mut self.ready)
    }

    pub fn open_wait(&self, id: CallId) -> Option<OpenWait> {
        self.pending.get(&id)?.open_wait
    }

    pub fn set_open_wait(&mut self, id: CallId, wait: OpenWait) {
        self.pending.entry(id).and_modify(|pending| pending.open_wait = Some(wait));
    }

    pub(super) fn clear_waits(&mut self) {
        self.parked.clear();
        self.ready.clear();
        for pending in self.pending.values_mut() {
            pending.open_wait = None;
            pending.is_ordered = false;
        }
    }

    // ---- across workers and sessions ----

    /// The state of a new worker, which is about to be given the previous worker's requests.
    pub fn recover(journaled: &JournalRecords) -> Result<Self, CodecError> {
        let ended_at = journaled.get(ENDED_AT).map_or(Ok(0), |value| value.read())?;
        Ok(Self { replayed_to: u64::MAX, ended_at, ..Self::default() })
    }

    /// Every request of the previous worker has arrived again.
    pub fn all_replayed(&mut self, journal: &mut Journal) {
        self.replayed_to = self.replayed_to.min(self.newest_request);
        if self.ended_at == u64::MAX {
            self.session_ended(journal);
        }
    }

    /// Whether the previous worker may have begun a call.
    pub fn is_replayed(&self, id: CallId) -> bool {
        self.pending.get(&id).is_some_and(|pending| (1..=self.replayed_to).contains(&pending.request))
    }

    /// Records that the requests so far belong to an ended session.
    pub fn session_ended(&mut self, journal: &mut Journal) {
        self.ended_at = self.newest_request.max(self.replayed_to);
        journal.put(ENDED_AT, &self.ended_at);
    }

    /// Notes that a call took effect if the mutation with this sequence was applied.
    pub fn doubt(&mut self, id: CallId, sequence: Sequence) {
        if let Some(pending) = self.pending.get_mut(&id) {
            pending.doubt = Some(pending.doubt.map_or(sequence, |before| before.min(sequence)));
        }
    }

    /// The ended session has applied no mutation from this sequence on. Other doubts are final.
    pub fn resolve(&mut self, unapplied_from: Sequence) {
        // Sequences begin at 1, and 0 marks a final doubt. The leader also says 0, if it has applied no mutation at all.
        let unapplied_from = unapplied_from.max(Sequence(1));
        for pending in self.pending.values_mut() {
            pending.doubt = pending.doubt.filter(|sequence| *sequence < unapplied_from).map(|_| Sequence(0));
        }
    }

    /// Whether a call must fail because its outcome is unknown. `appends`: it is a write to the end of a file.
    pub fn is_in_doubt(&self, id: CallId, appends: bool) -> bool {
        self.pending.get(&id).is_some_and(|pending| {
            let replayed = (1..=self.replayed_to.min(self.ended_at)).contains(&pending.request);
            pending.doubt.is_some() || (replayed && (appends || !is_repeatable(&pending.call)))
        })
    }
}

/// Whether making a call twice is the same as making it once.
fn is_repeatable(call: &Call) -> bool {
    !matches!(
        call,
        Call::Create { .. }
            | Call::Link { .. }
            | Call::Unlink { .. }
            | Call::RemoveDirectory { .. }
            | Call::Rename { .. }
            | Call::SetXattr { .. }
            | Call::RemoveXattr { .. }
            // The first one may have consumed an error.
            | Call::Flush { .. }
            | Call::Fsync { .. }
            | Call::SyncAll
    )
}
