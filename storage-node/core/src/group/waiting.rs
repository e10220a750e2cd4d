//! A request that has no number yet, and how far it has come on its way to one (`queue.rs`).

use crate::fair::pieces::{Cut, Pieces};
use crate::group::asker::Asker;
use crate::group::edges::Edges;
use crate::group::space_check::SpaceCheck;
use crate::group::take_back::TakeBack;
use crate::group::versions::Planning;
use crate::local::Change;
use crate::node_state::Ctx;
use crate::span::Span;
use holdfast_types::{Instant, OpCount, Sequence, SessionId};
use holdfast_wire::chunk::{ChunkOp, Tracking};
use holdfast_wire::disk_use::Tenant;

/// A request without a number.
#[derive(Debug)]
pub(crate) struct UnnumberedRequest {
    pub(crate) asker: Asker,
    pub(crate) wanted: Wanted,
    pub(super) tenant: Tenant,
    pub(super) lookup: Lookup,
    pub(super) planning: Planning,
    pub(super) space: SpaceCheck,
    pub(super) edges: Edges,
    pub(super) pieces: Pieces,
    /// Set if its change replaces only given-up blocks.
    pub(super) take_back: Option<TakeBack>,
    pub(super) arrived: Instant,
    /// When its sender gives up.
    pub(super) deadline: Instant,
    /// When the request times out.
    pub(crate) expires: Instant,
}

/// The operation that a waiting request asks for.
#[derive(Debug)]
pub(crate) enum Wanted {
    Change(Change, Span),
    /// A read-only operation.
    Read {
        op: ChunkOp,
        /// False if no other session can have changed the data since a round confirmed this epoch.
        needs_round: bool,
    },
}

/// State of the disk lookup that tells whether an earlier primary applied a retried change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lookup {
    /// Not needed, or finished.
    Done,
    /// Not started yet.
    Due,
    /// In flight.
    Asked,
}

impl UnnumberedRequest {
    /// A request that has just arrived, and whose sender gives up at `deadline`.
    pub(super) fn new(ctx: &Ctx<'_>, asker: Asker, tenant: Tenant, wanted: Wanted, deadline: Instant) -> Self {
        Self {
            asker,
            wanted,
            tenant,
            lookup: Lookup::Done,
            planning: Planning::default(),
            space: SpaceCheck::Unknown,
            edges: Edges::Unknown,
            pieces: Pieces::default(),
            take_back: None,
            arrived: ctx.now,
            deadline,
            expires: deadline.min(ctx.now + ctx.config.limits.request_wait),
        }
    }

    /// Forgets its progress, because the disk's commands were abandoned.
    pub(super) fn begin_again(&mut self) {
        self.planning = Planning::default();
        self.space = SpaceCheck::Unknown;
        self.edges = Edges::Unknown;
        self.pieces = Pieces::default();
        self.take_back = self.take_back.take().map(|_| TakeBack::Due);
        if self.lookup == Lookup::Asked {
            self.lookup = Lookup::Due;
        }
    }

    /// Records that it waits for its volume's share. It may then wait twice as long, because a refusal would only make its
    /// sender repeat it.
    pub(super) fn on_delayed(&mut self, ctx: &Ctx<'_>) {
        self.expires = self.expires.max(self.deadline.min(self.arrived + 2 * ctx.config.limits.request_wait));
    }

    /// The next operation of its planned change.
    pub(super) fn cut(&self, ctx: &Ctx<'_>, planned: Change, room_bytes: Option<usize>) -> Cut {
        let stays_whole = self.asker.origin.tracking == Tracking::Contended || self.take_back.is_some();
        self.pieces.cut(planned, room_bytes.filter(|_| !stays_whole), &ctx.config.limits)
    }

    /// Records that a piece of its write has got a count. The rest then has space as the whole would have had, and does not
    /// expire while it makes progress.
    pub(super) fn on_piece_numbered(&mut self, ctx: &Ctx<'_>, bytes: usize, count: OpCount) {
        self.pieces.advance(bytes, count);
        self.space = SpaceCheck::Enough;
        self.expires = ctx.now + ctx.config.limits.request_wait;
    }

    pub(super) fn is_from(&self, session: SessionId, sequence: Sequence) -> bool {
        self.asker.origin.key() == (session, sequence)
    }

    pub(super) fn overlaps(&self, other: &Span) -> bool {
        match &self.wanted {
            Wanted::Change(_, span) => span.overlaps(other),
            Wanted::Read { .. } => false,
        }
    }

    /// What it holds of the node's request bytes. A piece in flight counts once more.
    pub(super) fn bytes(&self) -> usize {
        match &self.wanted {
            Wanted::Change(change, _) => change.bytes(),
            Wanted::Read { .. } => 0,
        }
    }
}
