//! Divides a node's groups among several cores, its *slices*, and routes each input to them.
//!
//! * A group's slice depends only on its id and the number of slices. No disk and no other node knows that number.
//! * A slice takes its inputs in the order in which they were routed.
//! * All slices get the inputs for [`Route::All`] in one order, but not at one moment. They therefore pass through the
//!   same maps, and a delta that fits the newest slice's map fits each other slice's when its turn comes.
//! * The first slice alone emits the effects that concern no group: `SessionEnded` and `ReportGone`.

use crate::api::Input;
use holdfast_types::GroupId;
use holdfast_types::prng::mix;

/// The most slices that a node gets by default. Chosen by eye: each holds a copy of the map.
const DEFAULT_MAX: usize = 8;

/// The number of a node's slices.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Slices(u32);

/// The slices that get an input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// The slice with this index.
    One(usize),
    /// Every slice.
    All,
}

impl Slices {
    /// An undivided node.
    pub const ONE: Self = Self(1);
    /// The most slices. Chosen by eye: each one steps through every tick and every map.
    pub const MAX: u32 = 16;

    /// `None` unless `count` is from 1 to [`Self::MAX`].
    pub fn new(count: u32) -> Option<Self> {
        (1..=Self::MAX).contains(&count).then_some(Self(count))
    }

    /// The default for a host: one slice per two processors, which leaves the others to encryption and the disks.
    pub fn for_processors(processors: usize) -> Self {
        Self((processors / 2).clamp(1, DEFAULT_MAX) as u32)
    }

    /// How many there are.
    pub fn count(self) -> usize {
        self.0 as usize
    }

    /// The index of a group's slice.
    ///
    /// Each run of `count` groups of a set has one group in every slice, so a volume's groups spread evenly. A hash
    /// rotates each run, so that a node whose primaries recur with a fixed period does not have them all in one slice.
    pub fn of(self, group: GroupId) -> usize {
        if self == Self::ONE {
            return 0;
        }
        let place = group.number() % self.0;
        let rotation = mix(u64::from(group.0 - place)) % u64::from(self.0);
        (place as usize + rotation as usize) % self.count()
    }

    /// Where an input goes.
    pub fn route(self, input: &Input) -> Route {
        let issuer = |id: u64| Route::One((id % u64::from(self.0)) as usize);
        match input {
            Input::Request { request, .. } => Route::One(self.of(request.group)),
            Input::Peer { message, .. } => Route::One(self.of(message.group)),
            Input::CopyDue { group } => Route::One(self.of(*group)),
            Input::LocalDone { ticket, .. } => issuer(ticket.0),
            Input::ViewAnswer { token, .. } => issuer(*token),
            Input::PeerRefused { .. } => Route::One(0),
            Input::Tick
            | Input::Map(_)
            | Input::MapWithAccess(..)
            | Input::Cancelled { .. }
            | Input::PeerConnected { .. }
            | Input::PeerLost { .. }
            | Input::LeaderHeard { .. }
            | Input::ScrubNow
            | Input::DropKept
            | Input::Space { .. }
            | Input::Quantum { .. }
            | Input::Rates(_)
            | Input::Audits(_)
            | Input::DiskUse { .. }
            | Input::DiskFailed { .. } => Route::All,
        }
    }
}

impl Default for Slices {
    fn default() -> Self {
        Self::ONE
    }
}

/// One of a node's slices.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Slice {
    pub(crate) index: usize,
    pub(crate) among: Slices,
}

impl Slice {
    pub(crate) fn owns(self, group: GroupId) -> bool {
        self.among.of(group) == self.index
    }

    /// Its `serial`th ticket or token, which [`Slices::route`] leads back to it.
    pub(crate) fn id(self, serial: u64) -> u64 {
        serial * u64::from(self.among.0) + self.index as u64
    }
}
