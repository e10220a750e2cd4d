//! The server's adapter for older releases: what a peer can decode, and what the cluster's feature level allows.
//! Apart from the data directory's [format](crate::format), no other module of the server names a level.

use bytes::Bytes;
use holdfast_metadata_core::MetadataCore;
use holdfast_types::{LogIndex, ShardId, Term};
use holdfast_wire::admin::AdminRequest;
use holdfast_wire::build::Build;
use holdfast_wire::compat::{FSCK_WITHOUT_POOLS, OLD_FSCK, OLD_TOOL, result_for};
use holdfast_wire::control::ControlMessage;
use holdfast_wire::level::{Feature, Level, LevelTooLow};
use holdfast_wire::metadata::{Answer, MetadataError, Request};
use holdfast_wire::peer::PeerMessage;

/// Encodes an answer in a form that the caller can decode.
pub(crate) fn encode_answer(caller: &Build, answer: &Answer) -> Bytes {
    match result_for(caller, &answer.result) {
        Some(result) => Answer { result, ..answer.clone() }.encode(),
        None => answer.encode(),
    }
}

/// Whether a caller understands the leader's address in the payload of an answer.
pub(crate) fn takes_referrals(caller: &Build) -> bool {
    caller.speaks(Level::V3)
}

/// Whether a request is for shard 0's leader, which may be a server that the caller cannot find.
pub(crate) fn may_miss_leader(caller: &Build, shard: ShardId, core: &MetadataCore) -> bool {
    shard == ShardId::CLUSTER && !takes_referrals(caller) && core.is_sharded() && !core.leads(shard)
}

/// Whether a message may be queued for another server. One that has not said hello yet may run release 0.1.0.
pub(crate) fn may_send(server: Option<Build>, message: &PeerMessage) -> bool {
    !matches!(message, PeerMessage::History(_)) || server.is_some_and(|build| build.speaks(Level::V2))
}

/// The refusal of a request whose answer the caller would misread.
pub(crate) fn refusal(caller: &Build, request: &AdminRequest, core: &MetadataCore) -> Option<&'static str> {
    let reads_tables = matches!(request, AdminRequest::ListFiles { .. } | AdminRequest::BackupBegin { .. });
    if reads_tables && !caller.speaks(Level::V3) && core.is_sharded() {
        return Some(OLD_TOOL);
    }
    if !matches!(request, AdminRequest::ListFiles { .. }) || caller.knows(Feature::Pools) {
        return None;
    }
    let map = core.map();
    if caller.speaks(Level::V2) { map.has_pools().then_some(FSCK_WITHOUT_POOLS) } else { map.added.map(|_| OLD_FSCK) }
}

/// The refusal of a request that a released command line sends only to shard 1, and takes for the whole cluster's word.
pub(crate) fn partial_answer(caller: &Build, request: &Request, core: &MetadataCore) -> Option<Answer> {
    let needs_all = matches!(request, Request::ListResumable | Request::AwaitRevocation { .. });
    (needs_all && !caller.speaks(Level::V3) && core.is_sharded()).then(|| Answer {
        term: Term(0),
        applied: LogIndex(0),
        result: Err(MetadataError::Invalid { reason: OLD_TOOL.into() }),
        leased: None,
        delegated: None,
    })
}

/// Whether the metadata servers may hold the signing key: certificates can be revoked, and no rollback is possible.
pub(crate) fn may_sign(level: Level) -> bool {
    level.has(Feature::ServerSigning)
}

/// Like [`may_sign`], with the remedy for the operator.
pub(crate) fn require_signing(level: Level) -> Result<(), LevelTooLow> {
    level.require(Feature::ServerSigning)
}
