//! Messages for the operator about a server that does not vote yet.

use super::resume::Outlook;
use super::rule::Scope;
use super::witnesses::Obstacle;
use crate::api::{Caller, TICK};
use holdfast_types::{ServerId, ShardId, readable};
use holdfast_wire::history::Trust;
use holdfast_wire::level::Level;

/// Why a server has to compare its history.
pub(super) fn cause(trust: Trust) -> &'static str {
    match trust {
        Trust::Unclean | Trust::Current => "it did not stop cleanly",
        Trust::Clean => "it has restarted",
        Trust::New => "this is its first start",
        Trust::Empty => "its data directory was empty, which means a first start or a lost disk",
        Trust::Copied => "its data directory is a copy, which may be out of date",
        Trust::RolledBack => "its data directory was rolled back to an older state",
    }
}

/// A server needs no more reports, and has not recorded its start yet.
pub(super) fn starting(me: ServerId) -> String {
    format!("metadata server {} is starting. If that lasts, check that it can write to its data directory", me.0)
}

/// A server waits for reports from the `silent` voters. `has_quorum` means that it could continue without them.
pub(super) fn comparing(
    me: ServerId,
    trust: Trust,
    silent: &[ServerId],
    has_quorum: bool,
    outlook: Option<Outlook>,
) -> String {
    let start = format!("metadata server {} does not vote yet: {}", me.0, cause(trust));
    if silent.is_empty() {
        return format!("{start}, and it waits for the other metadata servers to contact it");
    }
    let way_out = if has_quorum {
        prospect(outlook) + &proceed(silent)
    } else {
        "If a majority is lost for good, restore a backup: holdfast admin metadata restore".to_owned()
    };
    format!(
        "{start}, and it waits to compare its history with {}. Start them; if they are running, check that they reach this server at its \
         address and that no other process runs under its id. {way_out}",
        list(silent)
    )
}

/// The only voter runs on a copied directory, and waits for the `unknown` servers in its configuration file.
pub(super) fn predates(me: ServerId, trust: Trust, unknown: &[ServerId]) -> String {
    format!(
        "metadata server {} does not vote yet: {}, and it has no record of {}, which its configuration lists. Start them. {}",
        me.0,
        cause(trust),
        list(unknown),
        proceed(unknown)
    )
}

/// The reason for stopping a server that may have led alone from an old copy of its directory.
pub(super) fn forked(peer: ServerId) -> String {
    format!(
        "the data directory was rolled back to a time before metadata server {} joined, and this server may have led alone since. The \
         other servers lack any changes that it accepted meanwhile",
        peer.0
    )
}

/// A server waits for entries that the servers `ahead` hold.
pub(super) fn catching_up(me: ServerId, trust: Trust, ahead: &[ServerId], outlook: Option<Outlook>) -> String {
    format!(
        "metadata server {} is catching up: {}, and it votes only for a log that is as new as that of {}. {}{}",
        me.0,
        cause(trust),
        list(ahead),
        prospect(outlook),
        proceed(ahead)
    )
}

/// A server stops waiting by itself.
pub(super) fn resuming(me: ServerId, silent: &[ServerId], scope: Scope) -> String {
    let place = match scope {
        Scope::Cluster => " in shard 0",
        Scope::Both => "",
    };
    format!(
        "metadata server {} resumes{place} without {}: a majority is back, and the storage nodes have seen no change that it lacks",
        me.0,
        list(silent)
    )
}

/// Whether the wait will end by itself, as a sentence that another can follow.
fn prospect(outlook: Option<Outlook>) -> String {
    let reason = match outlook {
        None | Some(Outlook::Now(_) | Outlook::Blocked(Obstacle::NoMajority)) => return String::new(),
        Some(Outlook::After(ticks)) => {
            let seconds = ticks.div_ceil(1000 / TICK.as_millis() as u64);
            return format!("It resumes without them in {}. ", readable::seconds(seconds));
        }
        Some(Outlook::Blocked(Obstacle::FewWitnesses(missing))) => {
            let nodes = if missing == 1 { "node" } else { "nodes" };
            return format!("To resume without them, it must hear from {missing} more storage {nodes}. ");
        }
        Some(Outlook::Never) => "`resume-after` is \"never\"".to_owned(),
        Some(Outlook::LevelTooLow) => format!("the cluster is below feature level {}", Level::LOWEST),
        Some(Outlook::Blocked(Obstacle::Suspect(id))) => {
            format!("the directory of metadata server {} may be out of date", id.0)
        }
        Some(Outlook::Blocked(Obstacle::Contradicted(witness))) => {
            format!("{} has seen changes that the running servers lack, so a directory was rolled back", name(witness))
        }
    };
    format!("It does not resume by itself, because {reason}. ")
}

/// The servers of one of several shards lack entries that `witness` has seen.
pub(super) fn shard_rolled_back(me: ServerId, shard: ShardId, witness: Caller) -> String {
    format!(
        "metadata server {me} does not vote in shard {shard}: {} has seen changes that its servers lack, so their directories were \
         rolled back. Start any that is down, or put the current directories back. Otherwise make a backup with `holdfast admin \
         metadata backup FILE --unconfirmed {me}`, stop the metadata servers, and load it with `holdfast admin metadata restore`",
        name(witness),
        me = me.0,
        shard = shard.0
    )
}

fn name(witness: Caller) -> String {
    match witness {
        Caller::Storage(node) => format!("storage node {}", node.0),
        Caller::Server(server) => list(&[server]),
        other => other.certificate_name(),
    }
}

fn proceed(without: &[ServerId]) -> String {
    let flags: Vec<String> = without.iter().map(|id| format!("--without {}", id.0)).collect();
    format!(
        "If they are lost for good, run `holdfast admin metadata proceed {}`; a directory that was rolled back then loses the changes \
         that only they hold, and needs a metadata restore",
        flags.join(" ")
    )
}

fn list(servers: &[ServerId]) -> String {
    let ids: Vec<String> = servers.iter().map(|id| id.0.to_string()).collect();
    format!("metadata server{} {}", if ids.len() == 1 { "" } else { "s" }, ids.join(", "))
}

/// Why the only server of a further shard stops: `witness` has seen it apply entries that its log lacks.
pub(super) fn only_log_lost(shard: ShardId, witness: ServerId) -> String {
    format!(
        "this directory is older than what metadata server {} has seen of it, and no other server holds shard {}. Put \
         back the newer directory, or use `holdfast admin metadata restore`",
        witness.0, shard.0
    )
}
