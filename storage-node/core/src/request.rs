//! The checks of a client request that need only the map.

use crate::change::within_chunk;
use crate::node_state::Ctx;
use bytes::Bytes;
use holdfast_types::limits::{BLOCK_BYTES, CHUNK_BYTES, FILE_BYTES_MAX};
use holdfast_types::{ChunkKey, GroupId, InjectedBug, MapVersion, SessionId, ShardId, SnapshotNumber, check};
use holdfast_wire::chunk::{ChunkOp, ChunkRequest, Refusal};
use holdfast_wire::copy::COPY_BYTES_MAX;
use holdfast_wire::credential::Caller;
use holdfast_wire::patch;

/// Checks the map version, session, volume, bounds and rate caps.
///
/// # Errors
/// The refusal to send. If the request implies a newer map, that map is also fetched.
pub(crate) fn check(ctx: &mut Ctx<'_>, from: Caller, request: &ChunkRequest, payload: &Bytes) -> Result<(), Refusal> {
    let have = ctx.map.version;
    if check!("a node without a map serves nothing", have == MapVersion(0)) {
        return Err(Refusal::NotServing { reason: "no cluster map yet".into() });
    }
    if check!("a request needs a newer map", request.map_min > have)
        && !ctx.config.bugs.has(InjectedBug::MapMinForgotten)
    {
        ctx.want_map(request.map_min);
        return Err(Refusal::OldMap { have });
    }
    session(ctx, from, request)?;
    let Some(view) = ctx.map.view(request.group) else { return Err(Refusal::Malformed) };
    if request.epoch > view.epoch {
        // The client has seen a newer map.
        ctx.want_map(have.next());
    }
    // A metadata restore can bring a volume back into a group that has lost its homes.
    let lacks_homes = ctx.min_in_sync(request.group) < ctx.map.min_in_sync_of(request.group);
    if check!(
        "a group with too few disks takes no change",
        lacks_homes && !request.session.is_service() && request.op.is_change()
    ) {
        return Err(Refusal::NotServing { reason: "the group has fewer disks than a write needs".into() });
    }
    if !request.session.is_service() && ctx.map.unmarked.contains(&(request.op.volume().shard(), request.group)) {
        return Err(Refusal::NotServing { reason: "the data that the group has lost is being marked".into() });
    }
    let groups = ctx.map.formed();
    let here = |chunk: ChunkKey| {
        chunk.born.0 == 0
            && chunk.index.0 <= FILE_BYTES_MAX / CHUNK_BYTES
            && GroupId::of(chunk.volume, chunk.inode, chunk.index, groups) == request.group
    };
    let sound = match &request.op {
        ChunkOp::Write { chunk, .. } => here(*chunk),
        ChunkOp::Patch { chunk, runs } => here(*chunk) && patch::is_valid(runs, payload.len()),
        ChunkOp::Zero { chunk, .. } | ChunkOp::Cut { chunk, .. } | ChunkOp::Allocate { chunk, .. } => here(*chunk),
        ChunkOp::Read { chunk, offset, length } | ChunkOp::ReadUnless { chunk, offset, length, .. } => {
            here(*chunk) && within_chunk(*offset, u64::from(*length)) && payload.is_empty()
        }
        ChunkOp::Copy { chunk, offset, source, source_offset, length } => {
            let is_within = [*offset, *source_offset].iter().all(|start| within_chunk(*start, u64::from(*length)));
            let is_bounded = is_within && (1..=COPY_BYTES_MAX).contains(length) && payload.is_empty();
            here(*chunk) && source.volume == chunk.volume && is_bounded
        }
        ChunkOp::MarkLost { chunk, marks } => here(chunk.at(SnapshotNumber(0))) && marks.is_valid(),
        ChunkOp::TakeBack { chunk, offset, .. } => {
            let is_aligned = u64::from(*offset).is_multiple_of(BLOCK_BYTES);
            here(chunk.at(SnapshotNumber(0))) && is_aligned
        }
        ChunkOp::Delete { .. } | ChunkOp::DeleteVolume { .. } => true,
        ChunkOp::Survey { range } | ChunkOp::Collect { range } | ChunkOp::List { range } => {
            range.first <= range.last && range.first.volume == range.last.volume && *range == range.with_all_versions()
        }
        ChunkOp::Made { chunk, .. } => here(*chunk) && payload.is_empty(),
        ChunkOp::Highest { .. } | ChunkOp::End { .. } => payload.is_empty(),
        ChunkOp::Allocated { from, upto, .. } | ChunkOp::LastChange { from, upto, .. } => {
            from <= upto && payload.is_empty()
        }
    };
    if !sound {
        return Err(Refusal::Malformed);
    }
    let Some(grant) = ctx.map.session(request.session) else { return Ok(()) };
    ctx.node_state.audits.admit(grant.volume, &request.op, payload.len())?;
    ctx.node_state.served.admit(&mut ctx.node_state.shared, grant.volume, request, payload.len(), ctx.now)
}

/// Checks that the session is live, belongs to the sender, and may perform this operation on this volume.
fn session(ctx: &mut Ctx<'_>, from: Caller, request: &ChunkRequest) -> Result<(), Refusal> {
    if let ChunkOp::TakeBack { .. } = request.op {
        let is_permitted = request.session == SessionId::NONE && ctx.node_state.access.is_administrator(from);
        return if is_permitted { Ok(()) } else { Err(Refusal::Forbidden) };
    }
    if let Some(shard) = request.session.service_of() {
        let servers = &ctx.map.servers;
        let is_server = matches!(from, Caller::Server(id) if servers.is_empty() || servers.contains_key(&id));
        // A shard's term and floor say nothing about the volumes of another.
        if !is_server || request.op.volume().shard() != shard {
            return Err(Refusal::Forbidden);
        }
        // Refuse a deposed leader. Its successor has repeated the operation, and clients may have written since.
        let shard = if ctx.config.bugs.has(InjectedBug::OneTermForAllShards) { ShardId::VOLUMES } else { shard };
        let is_deposed = check!("a deposed leader cannot trim", request.term < ctx.map.service_terms.of(shard));
        return if is_deposed { Err(Refusal::StaleSequence) } else { Ok(()) };
    }
    if request.session == SessionId::NONE || from.credential().is_none() {
        return Err(Refusal::Forbidden);
    }
    if check!("a session is newer than the map", request.session > ctx.map.session_newest)
        && !ctx.config.bugs.has(InjectedBug::MapMinForgotten)
    {
        let have = ctx.map.version;
        ctx.want_map(have.next());
        return Err(Refusal::OldMap { have });
    }
    let Some(grant) = ctx.map.session(request.session) else {
        return if check!("a fenced session's request is refused") { Err(Refusal::SessionEnded) } else { Ok(()) };
    };
    let foreign = !ctx.node_state.families.is_keyed(grant.volume, request.op.volume())
        || !ctx.node_state.access.owns(from, request.session);
    let is_for_service = matches!(
        request.op,
        ChunkOp::DeleteVolume { .. }
            | ChunkOp::Survey { .. }
            | ChunkOp::Collect { .. }
            | ChunkOp::List { .. }
            | ChunkOp::MarkLost { .. }
    );
    if check!(
        "a request exceeds its session's grant",
        foreign || is_for_service || (grant.read_only && request.op.is_change())
    ) {
        return Err(Refusal::Forbidden);
    }
    Ok(())
}
