//! What one job draws: how the owner uses the target, what went before, and what the successor does.

use crate::jobs::process::{APPEND, READ, WRITE};
use crate::jobs::round::Round;
use holdfast_client_core::OpenMode;
use holdfast_types::prng::Prng;

/// How the owner uses the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Use {
    Overwrites,
    /// It has it open for writing all the same.
    NeverWrites,
    Appends,
    /// It has it open for reading, and locked.
    Locks,
    /// It keeps no file open, and relies on its lock name.
    Nothing,
}

/// What the successor has done with the target before the outage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Past {
    Nothing,
    /// It has had it open for writing all along.
    Standby,
    /// It changed it before the owner opened it, and still has it open.
    Predecessor,
    /// The service has moved back and forth between the two hosts, and has closed the file each time.
    Moved,
    /// Both have it open, and have changed it in turn, the owner last.
    Alternated,
}

/// What the successor does during the outage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Act {
    Overwrites,
    Appends,
    Truncates,
    Punches,
    Extends,
    Allocates,
    Renames,
    RenamesOver,
    Unlinks,
    /// It renames the service's directory.
    RenamesParent,
    Locks,
    /// It makes the owner's lock name again or renames another directory over it, and saves a file.
    BreaksLock,
    /// It saves a file under a name of its own.
    Creates,
    /// It opens the target for writing, and changes nothing.
    Opens,
    Reads,
}

const TAKINGS: [Act; 10] = [
    Act::Overwrites,
    Act::Appends,
    Act::Truncates,
    Act::Punches,
    Act::Extends,
    Act::Allocates,
    Act::Renames,
    Act::RenamesOver,
    Act::Unlinks,
    Act::RenamesParent,
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Owner,
    Successor,
}

/// A step of the history, on the target.
#[derive(Clone, Copy, Debug)]
pub(super) enum Move {
    Open(OpenMode),
    Change,
    Close,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Cast {
    pub(super) uses: Use,
    pub(super) past: Past,
    pub(super) act: Act,
    /// An idle owner makes no change from its start until it wakes.
    pub(super) is_busy: bool,
    /// How often the service has moved back, or the hosts have alternated.
    rounds: usize,
}

impl Cast {
    pub(super) fn draw(prng: &mut Prng, round: &Round) -> Self {
        let mut uses =
            *prng.pick(&[Use::Overwrites, Use::Overwrites, Use::NeverWrites, Use::Appends, Use::Appends, Use::Locks]);
        let act = if prng.chance(1, if round.is_strict { 2 } else { 5 }) {
            uses = *prng.pick(&[uses, Use::Nothing]);
            Act::BreaksLock
        } else if prng.chance(2, 5) {
            *prng.pick(&[Act::Creates, Act::Opens, Act::Reads])
        } else {
            match uses {
                Use::Appends if prng.chance(2, 3) => Act::Appends,
                Use::Locks if prng.chance(1, 2) => Act::Locks,
                _ if prng.chance(1, 5) => Act::RenamesParent,
                _ => *prng.pick(&TAKINGS),
            }
        };
        let pasts = [Past::Nothing, Past::Standby, Past::Predecessor, Past::Moved, Past::Alternated];
        let pasts = match uses {
            _ if round.starts_alone => &pasts[..1],
            Use::Appends if act == Act::Appends && prng.chance(1, 3) => &pasts[4..],
            Use::Overwrites | Use::Appends => &pasts[..],
            Use::NeverWrites | Use::Locks | Use::Nothing => &pasts[..4],
        };
        Self { uses, past: *prng.pick(pasts), act, is_busy: prng.chance(1, 2), rounds: *prng.pick(&[1, 3]) }
    }

    /// Whether the successor changes or locks the target.
    pub(super) fn aims_at_target(self) -> bool {
        self.act == Act::Locks || TAKINGS.contains(&self.act)
    }

    /// Whether both hosts only ever append to the target.
    pub(super) fn is_log(self) -> bool {
        self.uses == Use::Appends && (self.act == Act::Appends || !self.aims_at_target())
    }

    /// Whether the successor takes the target. An append does not if the owner has appended after an earlier one.
    pub(super) fn takes(self) -> bool {
        self.aims_at_target() && !(self.is_log() && self.past == Past::Alternated)
    }

    pub(super) fn successors_mode(self) -> OpenMode {
        if self.is_log() || self.act == Act::Appends { APPEND } else { WRITE }
    }

    /// The moves of both hosts before the outage, in their order.
    pub(super) fn history(self) -> Vec<(Role, Move)> {
        use Role::{Owner, Successor};
        let owners_mode = if self.uses == Use::Appends { APPEND } else { WRITE };
        let opens = (Successor, Move::Open(self.successors_mode()));
        let stay = |role, mode| [Move::Open(mode), Move::Change, Move::Close].map(|next| (role, next));
        let mut moves = match self.past {
            Past::Nothing => Vec::new(),
            Past::Standby | Past::Alternated => vec![opens],
            Past::Predecessor => vec![opens, (Successor, Move::Change)],
            Past::Moved => {
                [stay(Owner, owners_mode), stay(Successor, self.successors_mode())].concat().repeat(self.rounds)
            }
        };
        match self.uses {
            Use::Overwrites | Use::Appends => moves.extend([(Owner, Move::Open(owners_mode)), (Owner, Move::Change)]),
            Use::NeverWrites => moves.push((Owner, Move::Open(WRITE))),
            Use::Locks => moves.push((Owner, Move::Open(READ))),
            Use::Nothing => {}
        }
        if self.past == Past::Alternated {
            moves.extend([(Successor, Move::Change), (Owner, Move::Change)].repeat(self.rounds));
        }
        moves
    }
}
