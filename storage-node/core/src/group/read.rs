//! Reads at the primary.
//!
//! Every later reader must see what a reply shows, so the reply waits for two conditions:
//! * Each other counted member has confirmed, after the read arrived, that it is still in this epoch, so no other
//!   primary can have acknowledged a newer write. One round serves many reads. A primary without peers needs recent
//!   contact with the metadata leader instead. A session with exclusive access may skip the round if a round or the
//!   map has confirmed this epoch since the last other writer finished, because any newer write would be its own.
//! * Every operation that overlaps the range and was numbered before the disk read finished is committed.
//!
//! The disk read starts at once, in parallel with both.

use crate::group::base::{Base, Tag};
use crate::group::checks::Checks;
use crate::group::pipeline::{Pipeline, refusal};
use crate::group::rounds::Rounds;
use crate::group::verification::{Verified, are_given_up};
use crate::group::waiting::{UnnumberedRequest, Wanted};
use crate::local::{BadBlock, KeyRange, LocalCommand, LocalError, LocalOutcome, Made, Version};
use crate::node_state::Ctx;
use crate::plan;
use crate::span::Span;
use bytes::Bytes;
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_types::{ChunkKey, Instant, MemberId, OpCount, SessionId, check};
use holdfast_wire::chunk::{ChunkAnswer, ChunkOp, Refusal};
use std::collections::BTreeMap;
use std::time::Duration;

/// Repair attempts after which a read that still finds a damaged block is refused.
const REPAIRS_MAX: u32 = 3;
/// How long reads wait for an absent member that may have a damaged block's data. Long enough for a host to reboot.
const AWAY_MAX: Duration = Duration::from_mins(10);
/// An entry in `away` expires after this long without a read. Waiting clients retry much sooner.
const AWAY_FORGOTTEN: Duration = Duration::from_mins(1);
/// Most chunks tracked in `away`. Reads of further chunks keep waiting.
const AWAY_CHUNKS_MAX: usize = 4096;

/// The versions in one answer to a survey: a few milliseconds of work.
const SURVEYED_MAX: u32 = 1024;
/// The versions in one listing. The metadata leader looks up the file of each.
const LISTED_MAX: u32 = 256;

/// A read in flight.
#[derive(Debug)]
struct ReadOp {
    id: u64,
    session: SessionId,
    span: Span,
    /// The round that must be confirmed.
    round: u64,
    /// The disk command, kept for a retry.
    command: LocalCommand,
    /// The chunk whose repair the read waits for. `tries` counts the repairs.
    damaged: Option<ChunkKey>,
    tries: u32,
    /// The disk's result, and the count that must be committed before the reply.
    outcome: Option<(ChunkAnswer, Bytes, OpCount)>,
    expires: Instant,
}

/// Reads and the rounds that confirm them.
#[derive(Debug, Default)]
pub(crate) struct Reads {
    open: BTreeMap<u64, ReadOp>,
    next: u64,
    rounds: Rounds,
    /// Chunks with blocks that only absent members can supply, and when a read first and last found that.
    away: BTreeMap<ChunkKey, (Instant, Instant)>,
}

impl Reads {
    /// Starts the disk read of a request, and a round if it needs one.
    pub(crate) fn start(
        &mut self,
        pipeline: &Pipeline,
        base: &mut Base,
        ctx: &mut Ctx<'_>,
        waiting: UnnumberedRequest,
    ) {
        let Wanted::Read { op, needs_round } = waiting.wanted else { return };
        let group = base.group;
        let family = op.volume();
        let (command, span) = match op {
            ChunkOp::Read { chunk, offset, length } => {
                (LocalCommand::Read { group, chunk, offset, length }, Span::bytes(chunk, offset, length))
            }
            ChunkOp::ReadUnless { chunk, offset, length, stamp } => {
                (LocalCommand::ReadUnless { group, chunk, offset, length, stamp }, Span::bytes(chunk, offset, length))
            }
            ChunkOp::Made { chunk, sequence } => (
                LocalCommand::Contended { group, chunk, session: waiting.asker.origin.session, sequence },
                Span::Keys(KeyRange::versions(chunk)),
            ),
            ChunkOp::End { volume, inode, generation, from, session } => (
                LocalCommand::End { group, volume, inode, generation, from, session },
                Span::Keys(KeyRange::tail(volume, inode, generation, from)),
            ),
            ChunkOp::Highest { volume, inode, generation, from } => (
                LocalCommand::Highest { group, volume, inode, generation, from },
                Span::Keys(KeyRange::tail(volume, inode, generation, from)),
            ),
            ChunkOp::Allocated { volume, inode, generation, from, upto } => {
                let tail = KeyRange::tail(volume, inode, generation, from);
                let last = ChunkKey { index: upto, ..tail.last };
                (
                    LocalCommand::Allocated { group, volume, inode, generation, from, upto },
                    Span::Keys(KeyRange { last, ..tail }),
                )
            }
            ChunkOp::LastChange { volume, inode, generation, from, upto, session } => {
                let tail = KeyRange::tail(volume, inode, generation, from);
                let range = KeyRange { last: ChunkKey { index: upto, ..tail.last }, ..tail };
                (LocalCommand::LastChange { group, range, session }, Span::Keys(range))
            }
            // Its answer is only advice, so it waits for no operation.
            ChunkOp::Survey { range } => {
                (LocalCommand::Versions { group, range, limit: SURVEYED_MAX, measures: true }, Span::Nothing)
            }
            ChunkOp::List { range } => {
                (LocalCommand::Versions { group, range, limit: LISTED_MAX, measures: false }, Span::Nothing)
            }
            ChunkOp::Collect { .. }
            | ChunkOp::MarkLost { .. }
            | ChunkOp::TakeBack { .. }
            | ChunkOp::Allocate { .. }
            | ChunkOp::Copy { .. }
            | ChunkOp::Write { .. }
            | ChunkOp::Patch { .. }
            | ChunkOp::Zero { .. }
            | ChunkOp::Cut { .. }
            | ChunkOp::Delete { .. }
            | ChunkOp::DeleteVolume { .. } => return,
        };
        let command = match command {
            LocalCommand::Versions { .. } => command,
            _ => waiting.asker.requester.through(ctx.map, &ctx.node_state.families, family, command),
        };
        self.next += 1;
        let key = self.next;
        // A session with exclusive access knows what it wrote, and in which epoch.
        let round = if needs_round { self.rounds.want() } else { 0 };
        let read = ReadOp {
            id: waiting.asker.id,
            session: waiting.asker.origin.session,
            span,
            round,
            command: command.clone(),
            damaged: None,
            tries: 0,
            outcome: None,
            expires: waiting.expires,
        };
        self.open.insert(key, read);
        base.local_for(ctx, Some(waiting.asker.id), command, Tag::Read(key));
        if needs_round {
            self.start_due_round(pipeline, base, ctx);
        }
    }

    /// Asks every counted member whether it is still in this epoch.
    fn start_due_round(&mut self, pipeline: &Pipeline, base: &Base, ctx: &mut Ctx<'_>) {
        if self.rounds.is_due() && !self.open.is_empty() {
            let counted = pipeline.counted(base, ctx.config.bugs);
            self.rounds.start(base, ctx, counted);
        }
    }

    /// Resends an unconfirmed round.
    pub(crate) fn tick(&mut self, pipeline: &Pipeline, base: &mut Base, ctx: &mut Ctx<'_>) {
        let pause = ctx.config.limits.resend;
        self.rounds.resend(base, ctx, pause);
        self.poll(pipeline, base, ctx);
    }

    /// Records a member's confirmation that it is still in this epoch.
    pub(crate) fn confirm(
        &mut self,
        pipeline: &Pipeline,
        base: &mut Base,
        ctx: &mut Ctx<'_>,
        from: MemberId,
        round: u64,
    ) {
        if self.rounds.confirm(from, round) {
            self.start_due_round(pipeline, base, ctx);
            self.poll(pipeline, base, ctx);
        }
    }

    /// Handles the result of a disk read.
    pub(crate) fn done(
        &mut self,
        pipeline: &mut Pipeline,
        base: &mut Base,
        checks: &mut Checks,
        ctx: &mut Ctx<'_>,
        key: u64,
        result: Result<LocalOutcome, LocalError>,
    ) {
        let Some(read) = self.open.get_mut(&key) else { return };
        let damaged = match (&result, &read.command) {
            (Err(LocalError::BadBlock), LocalCommand::Read { chunk, .. } | LocalCommand::ReadUnless { chunk, .. })
            | (Ok(LocalOutcome::Damaged { chunk }), _) => Some(*chunk),
            _ => None,
        };
        if let Some(chunk) = damaged.filter(|_| read.tries < REPAIRS_MAX) {
            // Repair the block from another member. The client only sees a delay.
            read.tries += 1;
            read.damaged = Some(chunk);
            return checks.verifications.check(base, ctx, chunk);
        }
        let (answer, bytes) = match result {
            Ok(LocalOutcome::Versions { versions, through })
                if matches!(read.command, LocalCommand::Versions { measures: false, .. }) =>
            {
                (ChunkAnswer::Listed(Version::listing(&versions, through)), Bytes::new())
            }
            Ok(LocalOutcome::Versions { versions, through }) => {
                let readers = ctx.node_state.families.get(through.volume);
                let (held, has_garbage) = readers.map(|readers| plan::survey(&readers, &versions)).unwrap_or_default();
                (ChunkAnswer::Surveyed { through, held, has_garbage }, Bytes::new())
            }
            Err(LocalError::BadBlock) | Ok(LocalOutcome::Damaged { .. }) => {
                if check!("a primary with a damaged block steps down") {
                    pipeline.step_down();
                }
                (ChunkAnswer::Refused(Refusal::BadBlock), Bytes::new())
            }
            Ok(LocalOutcome::End { end }) => (ChunkAnswer::End { end }, Bytes::new()),
            Ok(LocalOutcome::LastChange(last)) => (ChunkAnswer::LastChange(last), Bytes::new()),
            Ok(LocalOutcome::Highest { found }) => (ChunkAnswer::Highest { found }, Bytes::new()),
            Ok(LocalOutcome::Allocated { ranges, through }) => {
                (ChunkAnswer::Allocated { ranges, through }, Bytes::new())
            }
            Ok(LocalOutcome::Contended { made: Made::Unknown }) => {
                (ChunkAnswer::Refused(Refusal::Unknown), Bytes::new())
            }
            Ok(LocalOutcome::Contended { made }) => (ChunkAnswer::Made { stands: made == Made::Stands }, Bytes::new()),
            Err(error) => (ChunkAnswer::Refused(refusal(error)), Bytes::new()),
            Ok(outcome) => outcome.into_read_answer(),
        };
        let after = pipeline.last_overlapping(&read.span).unwrap_or(OpCount(0));
        read.outcome = Some((answer, bytes, after));
        self.poll(pipeline, base, ctx);
    }

    /// Handles a finished verification: retries the reads that waited for it, and refuses those whose blocks are still
    /// bad. Returns whether an absent member that may have them is still worth waiting for.
    pub(crate) fn verified(
        &mut self,
        pipeline: &mut Pipeline,
        base: &mut Base,
        ctx: &mut Ctx<'_>,
        verified: &Verified,
    ) -> bool {
        let chunk = verified.chunk;
        let worth_waiting = self.worth_waiting(base, ctx, verified);
        let lost = |span: &Span| {
            let block = |(block, _): &BadBlock| {
                let from = block * BLOCK_BYTES as u32;
                let length = BLOCK_BYTES as u32;
                span.overlaps(&Span::bytes(chunk, from, length))
            };
            verified.left.iter().any(block)
        };
        let waiting = self.open.iter().filter(|(_, read)| read.damaged == Some(chunk)).map(|(key, _)| *key);
        for key in waiting.collect::<Vec<_>>() {
            let Some(read) = self.open.get_mut(&key) else { continue };
            read.damaged = None;
            if !lost(&read.span) {
                base.local(ctx, read.command.clone(), Tag::Read(key));
                continue;
            }
            let reason = "a block is damaged, and a member that may have a good copy is unreachable".into();
            let refusal = if worth_waiting { Refusal::NotServing { reason } } else { Refusal::BadBlock };
            read.outcome = Some((ChunkAnswer::Refused(refusal), Bytes::new(), OpCount(0)));
            // No other primary could read a lost block either.
            if !verified.is_lost {
                pipeline.step_down();
            }
        }
        self.poll(pipeline, base, ctx);
        worth_waiting
    }

    /// Whether clients should retry a read of unrepaired blocks, because an absent or silent member may have them. The
    /// wait is bounded, since that member may never return.
    fn worth_waiting(&mut self, base: &Base, ctx: &Ctx<'_>, verified: &Verified) -> bool {
        let some_away = !verified.silent.is_empty() || base.view.members().count() < ctx.map.replicas_of(base.group);
        let away = &mut self.away;
        if are_given_up(&verified.left) || !some_away {
            away.remove(&verified.chunk);
            return false;
        }
        // Forget chunks that have not been read for a while.
        away.retain(|_, (_, seen)| ctx.now.since(*seen) < AWAY_FORGOTTEN);
        if away.len() >= AWAY_CHUNKS_MAX && !away.contains_key(&verified.chunk) {
            return true;
        }
        let (since, seen) = away.entry(verified.chunk).or_insert((ctx.now, ctx.now));
        *seen = ctx.now;
        ctx.now.since(*since) < AWAY_MAX
    }

    /// Answers the reads whose round is confirmed and whose overlapping operations are committed.
    pub(crate) fn poll(&mut self, pipeline: &Pipeline, base: &mut Base, ctx: &mut Ctx<'_>) {
        if self.open.is_empty() || !pipeline.is_serving() || pipeline.awaits_contact(base, ctx) {
            return;
        }
        let committed = pipeline.committed();
        self.open.retain(|_, read| {
            if check!("a primary's read waits for its round", !self.rounds.is_confirmed(read.round)) {
                return true;
            }
            match read.outcome.take() {
                Some((answer, bytes, after))
                    if !check!("a primary's read waits for overlapping changes", after > committed) =>
                {
                    ctx.answer(read.id, answer, bytes);
                    false
                }
                other => {
                    read.outcome = other;
                    true
                }
            }
        });
    }

    /// The number of reads in flight.
    pub(crate) fn in_flight(&self) -> usize {
        self.open.len()
    }

    /// Since when a member has owed the confirmation of a round.
    pub(crate) fn owed_since(&self, member: MemberId) -> Option<Instant> {
        self.rounds.owed_since(member)
    }

    /// Restarts the members' timeout after this node was paused.
    pub(crate) fn excuse(&mut self, now: Instant) {
        self.rounds.excuse(now);
    }

    /// Drops the reads that `which` selects, and returns the ids of their requests.
    pub(crate) fn take_where(&mut self, which: impl Fn(u64, SessionId, Instant) -> bool) -> Vec<u64> {
        let mut taken = Vec::new();
        self.open.retain(|_, read| {
            let is_taken = which(read.id, read.session, read.expires);
            taken.extend(is_taken.then_some(read.id));
            !is_taken
        });
        taken
    }

    /// Refuses all reads in flight.
    pub(crate) fn refuse_all(&mut self, ctx: &mut Ctx<'_>, refusal: &Refusal) {
        if check!("a view change ends a primary's read", !self.open.is_empty()) {
            for read in std::mem::take(&mut self.open).into_values() {
                ctx.refuse(read.id, refusal.clone());
            }
        }
        self.rounds.abandon();
    }
}
