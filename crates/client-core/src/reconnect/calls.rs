//! The calls in flight, kept so that a new session can begin them again.
//!
//! Invariant: a call that may have taken effect, or consumed an error, under an ended session is never begun again.

use crate::call::{Call, CallId};
use crate::memory::{Key, Kind, Memory};
use crate::notes::Notes;
use holdfast_types::Sequence;
use holdfast_wire::codec::CodecError;
use std::collections::BTreeMap;

const ENDED_AT: Key = Key(Kind::Session, 5, 0);

struct Pending {
    call: Call,
    /// The kernel's request; 0 if there is none.
    request: u64,
    /// It may have taken effect, unless the ended session never got as far as this sequence.
    doubt: Option<Sequence>,
}

/// The calls that are not completed.
#[derive(Default)]
pub(crate) struct Calls {
    pending: BTreeMap<CallId, Pending>,
    newest: u64,
    /// Requests up to this one may have been begun by the previous worker.
    replayed_to: u64,
    /// Requests up to this one may have been begun under an ended session, whose journal records are gone.
    ended_at: u64,
}

impl Calls {
    /// The state of a new worker, which is about to be given the previous worker's requests.
    pub fn recover(memory: &Memory) -> Result<Self, CodecError> {
        let ended_at = memory.get(ENDED_AT).map_or(Ok(0), |value| value.read())?;
        Ok(Self { replayed_to: u64::MAX, ended_at, ..Self::default() })
    }

    /// Every request of the previous worker is here again.
    pub fn all_replayed(&mut self, notes: &mut Notes) {
        self.replayed_to = self.replayed_to.min(self.newest);
        if self.ended_at == u64::MAX {
            self.session_ended(notes);
        }
    }

    pub fn begin(&mut self, id: CallId, request: u64, call: &Call) {
        self.newest = self.newest.max(request);
        self.pending.insert(id, Pending { call: call.clone(), request, doubt: None });
    }

    pub fn end(&mut self, id: CallId) {
        self.pending.remove(&id);
    }

    /// The calls in the order in which they were made.
    pub fn all(&self) -> Vec<(CallId, Call)> {
        self.pending.iter().map(|(id, pending)| (*id, pending.call.clone())).collect()
    }

    /// Records that the requests so far belong to an ended session.
    pub fn session_ended(&mut self, notes: &mut Notes) {
        self.ended_at = self.newest.max(self.replayed_to);
        notes.put(ENDED_AT, &self.ended_at, Vec::new());
    }

    /// Notes that a call took effect if the mutation with this sequence was applied.
    pub fn doubt(&mut self, id: CallId, sequence: Sequence) {
        if let Some(pending) = self.pending.get_mut(&id) {
            pending.doubt = Some(pending.doubt.map_or(sequence, |before| before.min(sequence)));
        }
    }

    /// The ended session has applied no mutation from this sequence on. Other doubts are final.
    pub fn resolve(&mut self, unapplied_from: Sequence) {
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
