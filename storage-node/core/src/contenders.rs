//! The last [tracked](Tracking) change that each session made to a chunk.
//!
//! The list is part of the chunk: it is written in the same record as the data and travels with every copy. It answers
//! five questions:
//!
//! * Was a retried change already applied? A session that shares a file has one change per chunk in flight. If the
//!   reply is lost and the view changes, applying the retry again would undo other sessions' later writes.
//! * Was a change applied before or after the chunk was last cut? A truncate does not wait for other sessions' writes
//!   in flight, so those sessions must find out whether their bytes survived.
//! * How long is a file whose sole writer ended before it committed the size? A file has one sole writer at a time, so
//!   at most one entry records this.
//! * Has an ended session changed bytes whose time it has not committed? A sole writer's overwrites are recorded only
//!   for this. Each replaces the record of the previous sole writer, so the list does not grow with every mount.
//! * Does the chunk end where a truncation has cut it? A metadata restore must tell that from bytes that were never
//!   written. The entry of no session, the *cut mark*, has the length of the last truncation, until the file is
//!   extended.
//!
//! No session is listed twice. Beyond `CONTENDERS_MAX` entries, the session with the oldest last change is dropped.

use holdfast_types::limits::CONTENDERS_MAX;
use holdfast_types::{Sequence, SessionId};
use holdfast_wire::chunk::Tracking;
use holdfast_wire::group::{Contender, Origin};
use holdfast_wire::overwrites::LastChange;

/// The session of the cut mark.
const CUT_MARK: SessionId = SessionId::NONE;

/// A chunk's contender list. See the [module documentation](self).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Contenders(Vec<Contender>);

/// Whether a contended change was applied to a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Made {
    /// Applied, and the chunk has not been cut since.
    Stands,
    /// Applied, and the chunk has been cut since.
    Cut,
    /// Not applied.
    No,
    /// The list is full and may have dropped the session's entry.
    Unknown,
}

impl Contenders {
    /// Validates a stored or received list. `None` if it is too long or names a session twice.
    pub fn from_list(list: Vec<Contender>) -> Option<Self> {
        let mut sessions: Vec<SessionId> = list.iter().map(|contender| contender.session).collect();
        sessions.sort_unstable();
        sessions.dedup();
        (list.len() <= CONTENDERS_MAX && sessions.len() == list.len()).then_some(Self(list))
    }

    /// The entries, with the most recent writer last.
    pub fn list(&self) -> &[Contender] {
        &self.0
    }

    /// Whether the list has no entries.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Records a change whose data ends at `end` (0 if it wrote nothing). Replaying a change, followed by all later
    /// changes and cuts, yields the same list and the same answers.
    pub fn note(&mut self, origin: Origin, end: u32) {
        if origin.ends && !origin.session.is_service() {
            self.came_to(origin.session, end);
        }
        let Origin { session, sequence, .. } = origin;
        match origin.tracking {
            Tracking::Untracked => {}
            Tracking::Contended => {
                let known = self.take(session);
                let before = Sequence(sequence.0.saturating_sub(1));
                self.push(Contender { last: known.last.max(sequence), cut: known.cut.min(before), ..known });
            }
            Tracking::Overwrite => {
                let known = self.take(session);
                // The new writer commits a time of its own, or the leader finds this record.
                self.forget_overwrites();
                let cut = if known.last.0 == 0 { Contender::UNCONTENDED } else { known.cut };
                self.push(Contender { last: known.last.max(sequence), cut, ..known });
            }
        }
    }

    /// Removes a session's entry, or makes an empty one.
    fn take(&mut self, session: SessionId) -> Contender {
        let at = self.0.iter().position(|known| known.session == session);
        at.map_or(Contender { session, last: Sequence(0), cut: Sequence(0), end: 0 }, |at| self.0.remove(at))
    }

    /// Drops the sequences of the sessions that have made no contended change.
    fn forget_overwrites(&mut self) {
        for known in self.0.iter_mut().filter(|known| known.cut == Contender::UNCONTENDED) {
            *known = Contender { last: Sequence(0), cut: Sequence(0), ..*known };
        }
        self.0.retain(|known| known.last.0 > 0 || known.end > 0);
    }

    /// Records that the sole writer made the file durable up to `end`. Any earlier sole writer has ended or has
    /// committed its size.
    fn came_to(&mut self, session: SessionId, end: u32) {
        let keeps_end = |known: &Contender| known.session == session || known.session == CUT_MARK;
        for known in self.0.iter_mut().filter(|known| !keeps_end(known)) {
            known.end = 0;
        }
        self.0.retain(|known| known.last.0 > 0 || keeps_end(known));
        let known = self.take(session);
        self.push(Contender { end: known.end.max(end), ..known });
    }

    fn push(&mut self, contender: Contender) {
        if self.0.len() == CONTENDERS_MAX {
            self.0.remove(0);
        }
        self.0.push(contender);
    }

    /// Records that the chunk was cut to `length`.
    pub fn cut(&mut self, length: u32) {
        if length == 0 {
            // None of the overwritten bytes is left, so the chunk need not stay for their record.
            self.forget_overwrites();
        }
        for contender in &mut self.0 {
            if contender.cut != Contender::UNCONTENDED {
                contender.cut = contender.last;
            }
            contender.end = contender.end.min(length);
        }
        self.0.retain(|known| known.last.0 > 0 || known.end > 0);
    }

    /// Sets the cut mark if the metadata leader says that the file ends at this cut, and clears it if the file goes on.
    pub fn mark_cut(&mut self, origin: Origin, length: u32) {
        if !origin.session.is_service() {
            return;
        }
        let mark = self.take(CUT_MARK);
        if origin.ends && length > 0 {
            self.push(Contender { end: length, ..mark });
        }
    }

    /// Whether the last truncation has cut the chunk to this length.
    pub fn is_cut_to(&self, length: u32) -> bool {
        length > 0 && self.end(CUT_MARK) == length
    }

    /// The offset up to which the session made the file durable as its sole writer.
    pub fn end(&self, session: SessionId) -> u32 {
        self.0.iter().find(|known| known.session == session).map_or(0, |known| known.end)
    }

    /// The session's last tracked change.
    pub fn last_change(&self, session: SessionId) -> LastChange {
        let known = self.0.iter().find(|known| known.session == session);
        LastChange {
            sequence: known.map_or(Sequence(0), |known| known.last),
            may_be_dropped: known.is_none() && self.0.len() == CONTENDERS_MAX,
        }
    }

    /// Whether a contended change was applied.
    pub fn made(&self, session: SessionId, sequence: Sequence) -> Made {
        match self.0.iter().find(|known| known.session == session) {
            Some(known) if known.last < sequence => Made::No,
            Some(known) if known.cut < sequence => Made::Stands,
            Some(_) => Made::Cut,
            None if self.0.len() == CONTENDERS_MAX => Made::Unknown,
            None => Made::No,
        }
    }

    /// The bytes that go into the chunk's digest after its block checksums. They omit `cut`, because a member that
    /// applied some changes twice may differ in that field, though only by unused sequence numbers. A missed cut shows
    /// in the data.
    pub fn summed(&self) -> impl Iterator<Item = u8> + '_ {
        let words = |known: &Contender| [known.session.0, known.last.0, known.end.into()];
        self.0.iter().flat_map(words).flat_map(u64::to_le_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn origin(session: u64, sequence: u64) -> Origin {
        Origin { session: SessionId(session), sequence: Sequence(sequence), tracking: Tracking::Contended, ends: false }
    }

    #[test]
    fn a_chunk_knows_the_last_change_of_each_session() {
        let mut contenders = Contenders::default();
        contenders.note(origin(1, 5), 0);
        contenders.note(origin(2, 1), 0);
        contenders.note(Origin { tracking: Tracking::Untracked, ..origin(3, 1) }, 0);
        contenders.note(origin(1, 7), 0);
        let entry =
            |session, last| Contender { session: SessionId(session), last: Sequence(last), cut: Sequence(0), end: 0 };
        assert_eq!(contenders.list(), [entry(2, 1), entry(1, 7)]);
        assert_eq!(contenders.made(SessionId(1), Sequence(5)), Made::Stands);
        assert_eq!(contenders.made(SessionId(1), Sequence(8)), Made::No);
        assert_eq!(contenders.made(SessionId(3), Sequence(1)), Made::No);
    }

    #[test]
    fn a_cut_mark_and_the_end_of_a_sole_writer_leave_each_other_alone() {
        let ending = |session| Origin { session, tracking: Tracking::Untracked, ends: true, ..origin(0, 1) };
        let (writer, leader) = (ending(SessionId(1)), ending(SessionId::SERVICE));
        let mut contenders = Contenders::default();
        contenders.note(writer, 3000);
        contenders.mark_cut(Origin { ends: false, ..leader }, 3000);
        assert!(!contenders.is_cut_to(3000), "a trim of leftovers is no truncation");
        contenders.note(leader, 0);
        contenders.cut(2000);
        contenders.mark_cut(leader, 2000);
        assert_eq!(contenders.end(writer.session), 2000);
        contenders.note(ending(SessionId(2)), 100);
        assert!(contenders.is_cut_to(2000) && !contenders.is_cut_to(2500));
        contenders.mark_cut(Origin { ends: false, ..leader }, 2000);
        assert!(!contenders.is_cut_to(2000), "the file has been extended");
        contenders.mark_cut(leader, 2000);
        contenders.cut(0);
        assert!(contenders.is_empty());
    }

    #[test]
    fn recording_the_last_change_again_has_no_effect() {
        let mut contenders = Contenders::default();
        let all = [origin(1, 5), origin(2, 1), origin(3, 9), origin(1, 6)];
        for origin in all.iter() {
            contenders.note(*origin, 0);
        }
        let once = contenders.clone();
        for origin in all[1..].iter() {
            contenders.note(*origin, 0);
        }
        assert_eq!(contenders, once);
    }

    #[test]
    fn a_replayed_truncate_spares_the_changes_that_followed_it() {
        let mut contenders = Contenders::default();
        contenders.note(origin(1, 5), 0);
        for _ in 0..2 {
            contenders.cut(0);
            contenders.note(origin(1, 6), 0);
        }
        assert_eq!(contenders.made(SessionId(1), Sequence(5)), Made::Cut);
        assert_eq!(contenders.made(SessionId(1), Sequence(6)), Made::Stands);
    }

    #[test]
    fn a_chunk_tracks_a_sessions_uncontended_progress() {
        let uncontended =
            |session, sequence| Origin { tracking: Tracking::Untracked, ends: true, ..origin(session, sequence) };
        let all: [&dyn Fn(&mut Contenders); 8] = [
            &|chunk| chunk.note(origin(1, 4), 950),
            &|chunk| chunk.note(uncontended(1, 5), 900),
            &|chunk| chunk.note(uncontended(1, 6), 100),
            &|chunk| chunk.cut(500),
            &|chunk| chunk.note(uncontended(1, 8), 700),
            &|chunk| chunk.note(uncontended(2, 1), 800),
            &|chunk| chunk.note(uncontended(3, 1), 750),
            &|chunk| chunk.note(origin(3, 2), 50),
        ];
        let mut chunk = Contenders::default();
        let ends = all.map(|change| {
            change(&mut chunk);
            [1, 2, 3].map(|session| chunk.end(SessionId(session)))
        });
        let first = [0, 900, 900, 500, 700].map(|end| [end, 0, 0]);
        assert_eq!((&ends[..5], &ends[5..]), (&first[..], &[[0, 800, 0], [0, 0, 750], [0, 0, 750]][..]));
        assert_eq!(chunk.list().len(), 2, "nothing is left of who never contended, and is over");
        let once = chunk.clone();
        for from in 0..all.len() {
            for change in all[from..].iter() {
                change(&mut chunk);
            }
            assert_eq!(chunk.summed().collect::<Vec<_>>(), once.summed().collect::<Vec<_>>(), "made again from {from}");
        }
        chunk.note(uncontended(4, 1), 9);
        chunk.cut(0);
        assert!(chunk.list().iter().all(|known| known.last.0 > 0), "nor of what was cut");
    }

    fn overwrite(session: u64, sequence: u64) -> Origin {
        Origin { tracking: Tracking::Overwrite, ..origin(session, sequence) }
    }

    #[test]
    fn a_sole_writers_overwrites_replace_the_record_of_the_previous_sole_writer_only() {
        let last = |chunk: &Contenders| [1, 2, 3].map(|session| chunk.last_change(SessionId(session)).sequence.0);
        let mut chunk = Contenders::default();
        chunk.note(origin(1, 4), 0);
        chunk.note(overwrite(1, 5), 0);
        chunk.note(overwrite(2, 9), 0);
        chunk.note(overwrite(2, 8), 0);
        assert_eq!(last(&chunk), [5, 9, 0]);
        assert_eq!(chunk.made(SessionId(1), Sequence(4)), Made::Stands);
        chunk.cut(100);
        assert_eq!(last(&chunk), [5, 9, 0], "the leader trims a file while it asks about the time");
        chunk.note(overwrite(3, 2), 0);
        assert_eq!((last(&chunk), chunk.list().len()), ([5, 0, 2], 2));
        chunk.cut(0);
        assert_eq!((last(&chunk), chunk.list().len()), ([5, 0, 0], 1));
    }

    #[test]
    fn a_contended_change_after_an_overwrite_stands_and_outlasts_the_next_sole_writer() {
        let mut chunk = Contenders::default();
        chunk.note(overwrite(1, 5), 0);
        assert_eq!(chunk.made(SessionId(1), Sequence(6)), Made::No);
        chunk.note(origin(1, 6), 0);
        chunk.note(overwrite(2, 1), 0);
        assert_eq!(chunk.made(SessionId(1), Sequence(6)), Made::Stands);
    }

    #[test]
    fn members_that_apply_overwrites_again_keep_the_same_digest() {
        for seed in 0..2000 {
            let mut prng = holdfast_types::prng::Prng::new(seed);
            let mut draw = |sequence| {
                let tracking = [Tracking::Contended, Tracking::Overwrite][prng.below(2) as usize];
                let change = Origin { tracking, ..origin(1 + prng.below(3), sequence) };
                if prng.chance(1, 4) { Err(prng.below(2) as u32) } else { Ok(change) }
            };
            let all: Vec<Result<Origin, u32>> = (1..8).map(&mut draw).collect();
            let apply = |mut chunk: Contenders, from: usize| {
                for change in &all[from..] {
                    match *change {
                        Ok(origin) => chunk.note(origin, 0),
                        Err(length) => chunk.cut(length),
                    }
                }
                chunk
            };
            let once = apply(Contenders::default(), 0);
            for from in 0..all.len() {
                let again = apply(once.clone(), from);
                assert!(again.summed().eq(once.summed()), "{all:?} from {from}: {again:?} and {once:?}");
            }
        }
    }

    #[test]
    fn a_truncate_supersedes_earlier_changes() {
        let mut contenders = Contenders::default();
        contenders.note(origin(1, 5), 0);
        contenders.cut(0);
        contenders.note(origin(2, 3), 0);
        contenders.note(origin(1, 6), 0);
        assert_eq!(contenders.made(SessionId(1), Sequence(5)), Made::Cut);
        assert_eq!(contenders.made(SessionId(1), Sequence(6)), Made::Stands);
        assert_eq!(contenders.made(SessionId(2), Sequence(3)), Made::Stands);
    }

    #[test]
    fn a_full_list_drops_the_oldest_and_reports_unknown() {
        let mut contenders = Contenders::default();
        for session in 0..=CONTENDERS_MAX as u64 {
            contenders.note(origin(session + 1, 1), 0);
        }
        assert_eq!(contenders.list().len(), CONTENDERS_MAX);
        assert_eq!(contenders.made(SessionId(1), Sequence(1)), Made::Unknown);
        assert_eq!([1, 2].map(|session| contenders.last_change(SessionId(session)).may_be_dropped), [true, false]);
        assert_eq!(contenders.made(SessionId(2), Sequence(1)), Made::Stands);
    }

    #[test]
    fn a_list_that_names_a_session_twice_or_is_too_long_is_refused() {
        let entry = |session| Contender { session: SessionId(session), last: Sequence(1), cut: Sequence(0), end: 0 };
        assert_eq!(Contenders::from_list(vec![entry(1), entry(2), entry(1)]), None);
        assert_eq!(Contenders::from_list((0..=CONTENDERS_MAX as u64).map(entry).collect()), None);
        assert!(Contenders::from_list(vec![entry(1), entry(2)]).is_some());
    }
}
