//! Decides whether a restarted server has compared its history with enough members of one set of voters.
//!
//! A quorum holds every committed entry and every deciding vote. If this server has lost one, the rest of that quorum
//! still has it, so reports from all but `quorum - 2` of the other servers are certain to include it. That takes both
//! peers in a cluster of three, and three peers in a cluster of five.
//!
//! Always requiring that many would stop a cluster whenever one server is down and another restarts. A quorum is
//! therefore enough if this server's directory is not suspect, and either a member of that quorum has kept running, or
//! the whole quorum stopped cleanly.

use holdfast_types::ServerId;
use holdfast_wire::history::Trust;
use std::ops::Range;

/// The shards in which a server does without its silent peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Scope {
    /// Only shard 0, because the server's shard of volumes has no majority.
    Cluster,
    Both,
}

impl Scope {
    /// The positions of those shards among the two that a server holds.
    pub(super) fn slots(self) -> Range<usize> {
        match self {
            Self::Cluster => 0..1,
            Self::Both => 0..2,
        }
    }
}

/// What is known of another voter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Witness {
    /// It has not reported since this server started.
    Silent,
    /// It is silent, and counts as lost.
    Waived,
    Reported(Trust),
}

/// Whether the directory may be older than it looks, so that no peer can vouch for it.
pub(super) fn is_suspect(trust: Trust) -> bool {
    matches!(trust, Trust::Empty | Trust::Copied | Trust::RolledBack)
}

/// Whether server `me` may take part, as far as one set of voters is concerned.
pub(super) fn is_met(voters: &[ServerId], me: ServerId, own: Trust, witness: impl Fn(ServerId) -> Witness) -> bool {
    let others: Vec<Witness> = voters.iter().filter(|id| **id != me).map(|id| witness(*id)).collect();
    let count = |is: fn(Witness) -> bool| others.iter().filter(|witness| is(**witness)).count();
    let quorum = voters.len() / 2 + 1;
    let myself = voters.len() - others.len();
    let reported = count(|witness| matches!(witness, Witness::Reported(_)));
    if reported >= (voters.len() - quorum + 1).min(others.len()) {
        return true;
    }
    if myself + reported < quorum {
        return false;
    }
    if count(|witness| witness == Witness::Silent) == 0 {
        return true;
    }
    let running = count(|witness| witness == Witness::Reported(Trust::Current)) > 0;
    let clean = count(|witness| matches!(witness, Witness::Reported(Trust::Clean | Trust::New)));
    !is_suspect(own) && (running || matches!(own, Trust::Clean | Trust::New) && myself + clean >= quorum)
}

#[cfg(test)]
mod tests {
    use super::Witness::{Reported, Silent, Waived};
    use super::*;
    use Trust::{Clean, Copied, Current, Empty, New, RolledBack, Unclean};

    #[test]
    fn quorum_suffices_only_with_a_running_peer_or_clean_stop() {
        let cases: &[(Trust, &[Witness], bool)] = &[
            (Copied, &[], true),
            (Unclean, &[Silent], false),
            (RolledBack, &[Reported(Unclean)], true),
            (Unclean, &[Reported(Current), Silent], true),
            (Unclean, &[Reported(Unclean), Silent], false),
            (Unclean, &[Reported(Clean), Silent], false),
            (Clean, &[Reported(Unclean), Silent], false),
            (Clean, &[Reported(Copied), Silent], false),
            (Clean, &[Reported(Clean), Silent], true),
            (New, &[Reported(New), Silent], true),
            (Empty, &[Reported(Empty), Silent], false),
            (Copied, &[Reported(Current), Silent], false),
            (RolledBack, &[Reported(Current), Silent], false),
            (RolledBack, &[Reported(Unclean), Reported(Unclean)], true),
            (RolledBack, &[Reported(Unclean), Waived], true),
            (Unclean, &[Waived, Waived], false),
            (Unclean, &[Reported(Unclean), Reported(Unclean), Silent, Silent], false),
            (Unclean, &[Reported(Current), Reported(Unclean), Silent, Silent], true),
            (Unclean, &[Reported(Current), Silent, Silent, Silent], false),
            (RolledBack, &[Reported(Unclean), Reported(Unclean), Reported(Unclean), Silent], true),
        ];
        for (own, others, met) in cases {
            let voters: Vec<ServerId> = (0..=others.len() as u64).map(ServerId).collect();
            let found = is_met(&voters, ServerId(0), *own, |id| others[id.0 as usize - 1]);
            assert_eq!(found, *met, "{own:?} with {others:?}");
        }
    }
}
