//! The write mode of one file: whether its writes go through to the cluster, or are buffered under a lease.
//!
//! ```text
//!             ┌──────────── a lease is granted ────────────┐
//!   Through ──┤                                            ├──▶ Switching ──▶ Through, or Buffered
//!  Buffered ──┼──────────── its lease ends ────────────────┘        ▲
//!             └── a late grant, a resume, a new worker ──▶ Recovering ──the attributes are refreshed
//! ```
//! Invariant: **a mode begins only when every request of the previous one is answered or has failed.** Until then the
//! file finishes its work under the old rules, and new reads and writes wait. So a write that began without a lease is
//! never taken for a buffered one, and the reverse.

use crate::lease::Cover;

/// The rules under which a file's writes are acknowledged, stored and committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rules {
    /// Other hosts may write too. A call returns once its change is committed, and a replay leaves it out.
    Through,
    /// A lease keeps other hosts out. A call may return at once, and a replay repeats its change.
    Buffered,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Switch {
    from: Rules,
    to: Rules,
}

/// See the diagram above.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    Through,
    Buffered,
    Switching(Switch),
    /// Another host may have changed the file, so nothing is flushed until its attributes are refreshed.
    Recovering(Switch),
}

/// The oldest kind of work that a file has outstanding. Each later kind waits for the earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Backlog {
    /// It is [`Mode::Recovering`], and its attributes are not refreshed yet.
    Refresh,
    /// A write that was sent without a lease is unanswered, or a truncation may have removed it.
    Contended,
    /// The cluster lacks a change of its data or attributes.
    Changes,
    /// Appends wait for their place.
    Appends,
    /// Its close is in flight.
    Close,
    /// It holds a size reservation.
    Reservation,
    Nothing,
}

impl Mode {
    /// The mode of a file that has no outstanding work.
    pub(super) fn new(cover: Cover) -> Self {
        Self::Switching(Switch::restored(cover)).next(cover, Backlog::Nothing)
    }

    /// The mode of a file that a previous worker or session has left. The cover decides how its writes count.
    pub(super) fn restored(cover: Cover) -> Self {
        Self::Recovering(Switch::restored(cover))
    }

    pub(super) fn distrusted(self) -> Self {
        Self::Recovering(self.switch())
    }

    /// The one transition: follows a file's lease as far as its outstanding work allows.
    pub(super) fn next(self, cover: Cover, backlog: Backlog) -> Self {
        let from = if cover.keeps_others_out() { self.switch().from } else { Rules::Through };
        let to = if cover == Cover::Held { Rules::Buffered } else { Rules::Through };
        let is_finished = match (from, to) {
            (Rules::Through, Rules::Through) => true,
            // Waiting appends have sent nothing, and begin in the new mode.
            (Rules::Through, Rules::Buffered) => backlog > Backlog::Changes,
            // A recovery may have restored writes from before the lease.
            (Rules::Buffered, Rules::Buffered) => self == Self::Buffered || backlog > Backlog::Contended,
            (Rules::Buffered, Rules::Through) => backlog == Backlog::Nothing,
        };
        match to {
            _ if matches!(self, Self::Recovering(_)) && backlog == Backlog::Refresh => {
                Self::Recovering(Switch { from, to })
            }
            // New work would delay the release of the file's own lease, or overtake it.
            _ if !is_finished || matches!(cover, Cover::Draining | Cover::Releasing) => {
                Self::Switching(Switch { from, to })
            }
            Rules::Through => Self::Through,
            Rules::Buffered => Self::Buffered,
        }
    }

    fn switch(self) -> Switch {
        match self {
            Self::Through => Switch { from: Rules::Through, to: Rules::Through },
            Self::Buffered => Switch { from: Rules::Buffered, to: Rules::Buffered },
            Self::Switching(switch) | Self::Recovering(switch) => switch,
        }
    }

    /// Whether the rules in force are those of [`Rules::Through`].
    pub fn is_through(self) -> bool {
        self.switch().from == Rules::Through
    }

    /// Whether new reads and writes may begin.
    pub fn is_steady(self) -> bool {
        matches!(self, Self::Through | Self::Buffered)
    }

    /// Whether the file is on its way to [`Self::Through`], as after a recall.
    pub fn is_leaving(self) -> bool {
        !self.is_steady() && self.switch().to == Rules::Through
    }

    pub fn is_recovering(self) -> bool {
        matches!(self, Self::Recovering(_))
    }

    /// Whether the appends that wait may take their place. The release of a lease waits for them.
    pub fn places_appends(self) -> bool {
        self.is_steady() || (self.is_leaving() && !self.is_recovering())
    }
}

impl Switch {
    fn restored(cover: Cover) -> Self {
        Self {
            from: if cover.keeps_others_out() { Rules::Buffered } else { Rules::Through },
            to: if cover == Cover::Held { Rules::Buffered } else { Rules::Through },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::prng::Prng;

    const COVERS: [Cover; 5] = [Cover::None, Cover::Held, Cover::Draining, Cover::Releasing, Cover::Unusable];
    const BACKLOGS: [Backlog; 7] = [
        Backlog::Refresh,
        Backlog::Contended,
        Backlog::Changes,
        Backlog::Appends,
        Backlog::Close,
        Backlog::Reservation,
        Backlog::Nothing,
    ];

    #[test]
    fn the_rules_change_only_when_no_change_is_outstanding() {
        let mut prng = Prng::new(1);
        let mut mode = Mode::new(Cover::None);
        for _ in 0..10_000 {
            let cover = COVERS[prng.below(5) as usize];
            let backlog = BACKLOGS[prng.below(7) as usize];
            let before = if prng.chance(1, 10) { mode.distrusted() } else { mode };
            mode = before.next(cover, backlog);
            let case = format!("{before:?} under {cover:?} with {backlog:?} became {mode:?}");
            // The mount releases a lease only without a backlog, so that change needs no wait here.
            if mode.is_through() != before.is_through() && cover.keeps_others_out() {
                assert!(backlog > Backlog::Changes, "{case}");
            }
            assert!(mode.is_through() || cover.keeps_others_out(), "{case}");
            assert!(mode != Mode::Buffered || cover == Cover::Held, "{case}");
            assert_eq!(mode.next(cover, backlog), mode, "{case}");
            assert_eq!(mode.next(cover, Backlog::Nothing).is_steady(), Mode::new(cover).is_steady(), "{case}");
        }
    }
}
