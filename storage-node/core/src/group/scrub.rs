//! Scrubs a group: the primary has every in-sync member read its chunks in batches, and compares the results.
//!
//! ```text
//! primary ──Check(range)──▶ all in sync, itself too   each verifies, repairs bad blocks and reports its chunks
//!         ◀──Checked──────                            a chunk that differs is a suspect
//! primary ──Check(suspect)─▶ all, a second later      a suspect that differs exactly as before is a finding:
//!                                                     it is copied as in a resync (repair), and checked once more
//! ```
//! * Members read at their own pace and may see a changing chunk at different moments, so one check proves nothing. The
//!   second check waits until every operation on the chunk is committed, so a member that lacked one reports a
//!   different state then.
//! * The primary's copy wins, unless more members agree on another or the primary lacks the chunk. In that case the
//!   primary steps down, and the next primary repairs it.
//! * A run ends with its era. The group is still due, so the next primary starts over.

use crate::group::base::Base;
use crate::group::checks::{CheckedBatch, Checks};
use crate::group::pipeline::Pipeline;
use crate::group::repair::{Repair, Repairs};
use crate::local::KeyRange;
use crate::node_state::Ctx;
use crate::{Effect, Scrubbed};
use bytes::Bytes;
use holdfast_types::{ChunkKey, Instant, MemberId};
use holdfast_wire::group::{CHECK_CHUNKS_MAX, CheckedChunk, GroupBody, ScrubResult};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// Pause before a suspect is checked again. Longer than a change takes to reach all members.
const PAUSE: Duration = Duration::from_secs(1);
/// Checks of a chunk that keeps changing, before it is left to the next scrub.
const LOOKS_MAX: u32 = 20;
/// A run without progress for this long yields to other groups. About 100 times what reading 64 MiB takes.
const SILENT_MAX: Duration = Duration::from_mins(10);

/// A chunk's length, digest and hash, on which all members should agree. `None` if it is absent.
type Facts = Option<(u32, u32, [u8; 32])>;

/// The primary's state of a running scrub.
#[derive(Debug, Default)]
struct Run {
    /// Keys not looked at yet.
    rest: Option<KeyRange>,
    question: Option<Question>,
    suspects: VecDeque<Suspect>,
    /// No check is sent before this time.
    not_before: Instant,
    /// When the run began or last got a reply.
    learned: Instant,
    next_id: u64,
    result: ScrubResult,
}

#[derive(Debug)]
struct Question {
    id: u64,
    range: KeyRange,
    asked_at: Instant,
    missing: BTreeSet<MemberId>,
    answers: BTreeMap<MemberId, (ChunkKey, Vec<CheckedChunk>)>,
}

#[derive(Debug)]
struct Suspect {
    chunk: ChunkKey,
    seen: BTreeMap<MemberId, Facts>,
    looks: u32,
    /// The difference was stable, and the chunk was copied.
    copied: bool,
}

/// The primary's part in scrubbing.
#[derive(Debug, Default)]
pub(crate) struct Scrub {
    run: Option<Run>,
}

impl Scrub {
    /// The result so far of the running scrub.
    pub(crate) fn result(&self) -> Option<ScrubResult> {
        self.run.as_ref().map(|run| run.result)
    }

    pub(crate) fn begin(&mut self, now: Instant) {
        self.run = Some(Run { rest: Some(KeyRange::ALL), next_id: 1, learned: now, ..Run::default() });
    }

    /// Sends the next check, resends an unanswered one, or ends the run.
    pub(crate) fn tick(
        &mut self,
        pipeline: &Pipeline,
        repairs: &Repairs,
        base: &mut Base,
        checks: &mut Checks,
        ctx: &mut Ctx<'_>,
    ) {
        let serving = pipeline.is_serving();
        let Some(run) = &mut self.run else { return };
        if ctx.now.since(run.learned) >= SILENT_MAX {
            self.run = None;
            return ctx.node_state.scrubs.put_off(base.group, ctx.config.limits.scrub_every, ctx.now);
        }
        if !serving {
            return;
        }
        if let Some(question) = &mut run.question {
            if ctx.now.since(question.asked_at) >= ctx.config.limits.ask_again {
                question.asked_at = ctx.now;
                ask_all(base, checks, ctx, &question.missing, question.id, question.range);
            }
            return;
        }
        if ctx.now < run.not_before || !repairs.of.is_empty() || pipeline.streams().any(|stream| stream.copies > 0) {
            return;
        }
        let open = |suspect: &Suspect| pipeline.changes(suspect.chunk);
        if run.suspects.front().is_some_and(open) {
            // Operations numbered before the check must be on every member when it is sent.
            run.postpone(ctx.now);
            return;
        }
        let range = match (run.suspects.front(), run.rest) {
            (Some(suspect), _) => KeyRange::chunk(suspect.chunk),
            (None, Some(rest)) => rest,
            (None, None) => return self.end(base, ctx),
        };
        let id = run.next_id;
        run.next_id += 1;
        let missing: BTreeSet<MemberId> = base.view.in_sync.iter().copied().collect();
        ask_all(base, checks, ctx, &missing, id, range);
        let answers = BTreeMap::new();
        run.question = Some(Question { id, range, asked_at: ctx.now, missing, answers });
    }

    fn end(&mut self, base: &Base, ctx: &mut Ctx<'_>) {
        let Some(run) = self.run.take() else { return };
        scrubbed(base, ctx, run.result);
        for member in base.others_in_sync() {
            base.send(ctx, member, GroupBody::Scrubbed(run.result), Bytes::new());
        }
    }

    /// Handles the check results of a member, which may be the primary itself. Once the check is complete, returns the
    /// repairs that it calls for.
    pub(crate) fn member_checked(
        &mut self,
        pipeline: &mut Pipeline,
        base: &Base,
        ctx: &mut Ctx<'_>,
        from: MemberId,
        batch: CheckedBatch,
    ) -> Option<Vec<(MemberId, Repair)>> {
        let CheckedBatch { id, through, chunks } = batch;
        let run = self.run.as_mut()?;
        let question = run.question.as_mut().filter(|question| question.id == id)?;
        let sound = question.range.contains(through)
            && chunks.len() <= CHECK_CHUNKS_MAX
            && chunks.iter().all(|c| question.range.contains(c.chunk) && c.chunk <= through);
        if !sound || !question.missing.remove(&from) {
            return None;
        }
        question.answers.insert(from, (through, chunks));
        run.learned = ctx.now;
        if !question.missing.is_empty() {
            return None;
        }
        let Question { range, answers, .. } = run.question.take()?;
        if run.suspects.is_empty() {
            run.first_look(range, &answers, ctx.now);
        } else if let Some((chunk, seen)) = run.look_again(&answers, ctx.now) {
            return Some(self.settle(pipeline, base, ctx, chunk, seen));
        }
        Some(Vec::new())
    }

    /// Resolves a stable difference: copies the primary's chunk to the other members, or steps down.
    fn settle(
        &mut self,
        pipeline: &mut Pipeline,
        base: &Base,
        ctx: &mut Ctx<'_>,
        chunk: ChunkKey,
        seen: BTreeMap<MemberId, Facts>,
    ) -> Vec<(MemberId, Repair)> {
        let mine = seen.get(&base.me).copied().flatten();
        let with_me = seen.values().filter(|facts| **facts == mine).count();
        let most = seen.values().map(|facts| seen.values().filter(|other| *other == facts).count()).max();
        if most.is_some_and(|most| most > with_me) || mine.is_none() {
            // The local copy is most likely the wrong one. Report the finding and let the next primary check again.
            pipeline.step_down();
            self.end(base, ctx);
            return Vec::new();
        }
        let repair = |facts: &Facts| {
            if facts.map(|facts| (facts.0, facts.1)) == mine.map(|mine| (mine.0, mine.1)) {
                Repair::whole(chunk, mine.map_or(0, |mine| mine.0))
            } else {
                Repair::new(vec![KeyRange::chunk(chunk)])
            }
        };
        let differing = seen.iter().filter(|(member, facts)| **member != base.me && **facts != mine);
        differing.map(|(member, facts)| (*member, repair(facts))).collect()
    }
}

/// Records the result of a finished scrub.
pub(crate) fn scrubbed(base: &Base, ctx: &mut Ctx<'_>, result: ScrubResult) {
    ctx.node_state.scrubs.ended(base.group, result, ctx.config.limits.scrub_every, ctx.now);
    ctx.effects.push(Effect::ScrubNoted(Scrubbed {
        disk: base.me.disk,
        group: base.group,
        age: Duration::ZERO,
        result: Some(result),
    }));
}

/// Sends a check to each member, or runs it locally for this one.
fn ask_all(
    base: &mut Base,
    checks: &mut Checks,
    ctx: &mut Ctx<'_>,
    members: &BTreeSet<MemberId>,
    id: u64,
    range: KeyRange,
) {
    for member in members {
        if *member == base.me {
            checks.verify(base, ctx, id, range);
        } else {
            base.send(ctx, *member, GroupBody::Check { id, range }, Bytes::new());
        }
    }
}

type Answers = BTreeMap<MemberId, (ChunkKey, Vec<CheckedChunk>)>;

impl Run {
    fn count(&mut self, answers: &Answers, through: ChunkKey) {
        let all = answers.values().flat_map(|(_, chunks)| chunks);
        for chunk in all.filter(|chunk| chunk.chunk <= through) {
            let add = |to: &mut u64, more: u64| *to = to.saturating_add(more); // Untrusted peer input.
            add(&mut self.result.bytes, chunk.bytes);
            add(&mut self.result.bad, u64::from(chunk.bad));
            add(&mut self.result.repaired, u64::from(chunk.bad.saturating_sub(chunk.left)));
        }
    }

    /// Requeues the first suspect, unless it has used up its checks.
    fn postpone(&mut self, now: Instant) {
        self.not_before = now + PAUSE;
        if let Some(mut suspect) = self.suspects.pop_front() {
            suspect.looks += 1;
            if suspect.looks <= LOOKS_MAX {
                self.suspects.push_back(suspect);
            }
        }
    }

    /// Evaluates the first check of a batch.
    fn first_look(&mut self, range: KeyRange, answers: &Answers, now: Instant) {
        let through = answers.values().map(|(through, _)| *through).min().unwrap_or(range.last);
        self.count(answers, through);
        let all = answers.values().flat_map(|(_, chunks)| chunks.iter().map(|chunk| chunk.chunk));
        let chunks: BTreeSet<ChunkKey> = all.filter(|chunk| *chunk <= through).collect();
        self.result.chunks += chunks.len() as u64;
        for chunk in chunks {
            let seen = seen(chunk, answers);
            if differs(&seen) {
                self.suspects.push_back(Suspect { chunk, seen, looks: 1, copied: false });
            }
        }
        self.rest = range.after(through);
        if !self.suspects.is_empty() {
            self.not_before = now + PAUSE;
        }
    }

    /// Evaluates a recheck of the first suspect. Returns it for repair if it is unchanged and was not copied yet.
    fn look_again(&mut self, answers: &Answers, now: Instant) -> Option<(ChunkKey, BTreeMap<MemberId, Facts>)> {
        let mut suspect = self.suspects.pop_front()?;
        self.count(answers, suspect.chunk);
        let seen = seen(suspect.chunk, answers);
        suspect.looks += 1;
        let same = !differs(&seen);
        let stood = seen == suspect.seen;
        if same {
            self.result.equalized += u64::from(suspect.copied);
            return None;
        }
        if (suspect.copied && stood) || suspect.looks > LOOKS_MAX {
            return None;
        }
        let standing = (stood && !suspect.copied).then(|| (suspect.chunk, seen.clone()));
        if standing.is_some() {
            self.result.different += 1;
            suspect.copied = true;
        }
        suspect.seen = seen;
        self.suspects.push_back(suspect);
        self.not_before = now + PAUSE;
        standing
    }
}

fn seen(chunk: ChunkKey, answers: &Answers) -> BTreeMap<MemberId, Facts> {
    let facts = |chunks: &[CheckedChunk]| {
        let found = chunks.iter().find(|found| found.chunk == chunk)?;
        Some((found.length, found.digest, found.hash))
    };
    answers.iter().map(|(member, (_, chunks))| (*member, facts(chunks))).collect()
}

fn differs(seen: &BTreeMap<MemberId, Facts>) -> bool {
    let mut all = seen.values();
    let first = all.next();
    all.any(|facts| Some(facts) != first)
}
