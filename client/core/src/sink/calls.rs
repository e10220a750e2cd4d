//! The calls that are not completed, the lists on which they wait, and the ready queue.
//!
//! Invariants:
//! * A woken call starts again from the top within the same step, in the order in which it was parked.
//! * A call that may have taken effect, or consumed an error, under an ended session never starts again.

use super::sent::{Sent, SentChange};
use crate::call::{Call, CallId, Caller};
use crate::journal::{CachedReply, Journal, Origin};
use crate::recovery_journal::{JournalRecords, Key, Kind};
use holdfast_types::{FileName, InodeId, Instant, Sequence};
use holdfast_wire::codec::CodecError;
use std::collections::BTreeMap;

const ENDED_AT: Key = Key(Kind::Session, 5, 0);
/// With a kernel request as the second number: what its call has sent under an ended session. Releases before 0.5.0
/// neither write nor read it.
const SENT: u64 = 50;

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
    pub inode: InodeId,
    /// The start of the first wait.
    pub since: Instant,
    /// The newest query that waits at the service.
    pub request: u64,
}

/// Why a call of an ended session may not begin again. The greater of two doubts is the weaker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Doubt {
    /// It may have taken effect.
    Final,
    /// It has taken effect only if the ended session got as far as the mutation with this sequence.
    IfApplied(Sequence),
}

struct Pending {
    call: Call,
    /// The kernel's request; 0 if there is none.
    request: u64,
    doubt: Option<Doubt>,
    /// What it has sent without a lease, and whether that session has ended.
    sent: Option<(Sent, bool)>,
    open_wait: Option<OpenWait>,
    /// How often a read or a search has found that its file was cut meanwhile.
    rereads: u8,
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
    /// [`Pending::sent`] of the previous worker's requests, until they arrive again.
    inherited: BTreeMap<u64, (Sent, bool)>,
}

impl Calls {
    pub fn begin(&mut self, id: CallId, request: u64, call: &Call) {
        self.newest_request = self.newest_request.max(request);
        // A request may begin with other calls.
        let changes_bytes = matches!(call, Call::Write { .. } | Call::Zero { .. });
        let sent = changes_bytes.then(|| self.inherited.remove(&request)).flatten();
        let pending = Pending {
            call: call.clone(),
            request,
            doubt: None,
            sent,
            open_wait: None,
            rereads: 0,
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

    /// Whether a read waits for a turn at another file than this one.
    pub fn has_read_awaiting_turn_beside(&self, inode: InodeId) -> bool {
        let is_elsewhere = |reason: &WaitFor| matches!(reason, WaitFor::Turn(other) if *other != inode);
        let mut calls = self.parked.iter().filter(|(reason, _)| is_elsewhere(reason)).flat_map(|(_, calls)| calls);
        calls.any(|(caller, call)| matches!(call, Call::Read { .. }) && self.is_pending(*caller))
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

    /// Counts that a read starts again. Returns how often it has.
    pub fn count_reread(&mut self, id: CallId) -> u8 {
        let Some(pending) = self.pending.get_mut(&id) else { return 0 };
        pending.rereads = pending.rereads.saturating_add(1);
        pending.rereads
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
        let mut inherited = BTreeMap::new();
        for (&Key(_, request, _), value) in journaled.of(Kind::Request).filter(|(key, _)| key.2 > 0) {
            if matches!(value.read(), Ok(CachedReply::Wrote { .. } | CachedReply::Zeroed { .. })) {
                inherited.insert(request, (Sent::Unknown, false));
            }
        }
        for (&Key(_, _, request), value) in journaled.all_of(Kind::Session, SENT) {
            inherited.insert(request, (value.read()?, true));
        }
        Ok(Self { replayed_to: u64::MAX, ended_at, inherited, ..Self::default() })
    }

    /// Every request of the previous worker has arrived again.
    pub fn all_replayed(&mut self, journal: &mut Journal) {
        self.replayed_to = self.replayed_to.min(self.newest_request);
        if self.ended_at == u64::MAX {
            self.record_end(journal);
        }
    }

    /// Whether the previous worker may have begun a call.
    pub fn is_replayed(&self, id: CallId) -> bool {
        self.pending.get(&id).is_some_and(|pending| (1..=self.replayed_to).contains(&pending.request))
    }

    /// Records that the requests so far belong to an ended session.
    pub fn session_ended(&mut self, journal: &mut Journal) {
        let pending = self.pending.values_mut().filter_map(|pending| Some((pending.request, pending.sent.as_mut()?)));
        for (request, (sent, has_ended)) in pending.chain(self.inherited.iter_mut().map(|(key, sent)| (*key, sent))) {
            *has_ended = true;
            if request > 0 {
                journal.put(Key(Kind::Session, SENT, request), sent);
            }
        }
        self.record_end(journal);
    }

    fn record_end(&mut self, journal: &mut Journal) {
        self.ended_at = self.newest_request.max(self.replayed_to);
        journal.put(ENDED_AT, &self.ended_at);
    }

    /// Notes a change that a call has caused without a lease.
    pub fn note_sent(&mut self, id: CallId, change: SentChange) {
        if let Some(pending) = self.pending.get_mut(&id)
            && let (Sent::Changes(changes), _) = pending.sent.get_or_insert((Sent::Changes(Vec::new()), false))
        {
            changes.push(change);
        }
    }

    /// What a call has sent under an ended session.
    pub fn sent_before_end(&self, id: CallId) -> Option<&Sent> {
        self.pending.get(&id)?.sent.as_ref().and_then(|(sent, has_ended)| has_ended.then_some(sent))
    }

    /// Lets such a call begin again.
    pub fn forget_sent(&mut self, id: CallId, journal: &mut Journal) {
        if let Some(pending) = self.pending.get_mut(&id) {
            pending.sent = None;
            journal.remove(Key(Kind::Session, SENT, pending.request));
        }
    }

    /// Notes that a call may have taken effect.
    pub fn doubt(&mut self, id: CallId, doubt: Doubt) {
        if let Some(pending) = self.pending.get_mut(&id) {
            pending.doubt = Some(pending.doubt.map_or(doubt, |before| before.min(doubt)));
        }
    }

    /// The ended session has applied no mutation from this sequence on. Other doubts are final.
    pub fn resolve(&mut self, unapplied_from: Sequence) {
        let is_cleared = |doubt: &Doubt| matches!(doubt, Doubt::IfApplied(sequence) if *sequence >= unapplied_from);
        for pending in self.pending.values_mut() {
            pending.doubt = pending.doubt.filter(|doubt| !is_cleared(doubt)).map(|_| Doubt::Final);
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
