//! What a seed draws for one round: its hosts, its jobs and its outage.

use crate::AUDITOR;
use crate::jobs::Job;
use crate::jobs::round::Round;
use holdfast_types::prng::Prng;
use std::time::Duration;

/// The leader fences after 10 s. The rest is for the time since the last renewal, and for reaching the leader again.
const HARMLESS_SILENCE: Duration = Duration::from_secs(4);

/// How a host is away.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Absence {
    /// Its programs stop too.
    Frozen,
    CutOff,
    /// It still reaches the storage nodes.
    CutFromMetadata,
    /// It loses power, and returns without its mount.
    Crashed,
}

/// What else happens to the first host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Twist {
    /// It loses the storage nodes shortly before the outage, so that its data lags behind its metadata.
    StorageGoesFirst,
    /// The leader crashes as the outage ends.
    LeaderCrashes,
    /// An administrator fences it just before it returns.
    Fenced,
    /// Its worker is replaced while it resumes.
    WorkerDies,
    /// It is away once more while it resumes.
    Relapse,
    /// It crashes while it resumes.
    CrashesInReplay,
    /// It loses the storage nodes more than 10 s before the outage.
    StorageStaysAway,
    /// Its worker is replaced shortly before the outage.
    WorkerDiesFirst,
}

#[derive(Debug)]
pub(super) struct Plan {
    pub(super) jobs: Vec<Job>,
    pub(super) cast: Vec<usize>,
    pub(super) starts_alone: bool,
    /// The other hosts of such a round mount before the outage.
    pub(super) others_join: bool,
    pub(super) is_strict: bool,
    /// The first host mounts with `exclusive`. An administrator fences it, so that the second can mount.
    pub(super) is_exclusive: bool,
    /// The first host's write buffer holds files of some MiB.
    pub(super) has_large_buffer: bool,
    pub(super) is_limited: bool,
    /// How long the programs idle before the outage, so that leases end.
    pub(super) rest: Option<Duration>,
    /// How the first hosts of the cast are away.
    pub(super) absences: Vec<Absence>,
    /// How long after the first host the others leave, unless all leave at once.
    pub(super) delay: Option<Duration>,
    pub(super) length: Duration,
    pub(super) twist: Option<Twist>,
}

impl Plan {
    pub(super) fn draw(prng: &mut Prng) -> Self {
        let jobs = (0..*prng.pick(&[1, 1, 2])).map(|_| *prng.pick(Job::WEIGHTED)).collect();
        let mut cast: Vec<usize> = (0..AUDITOR).collect();
        prng.shuffle(&mut cast);
        cast.truncate(*prng.pick(&[2, 2, 3]));
        let starts_alone = prng.chance(1, 6);
        let away = if starts_alone || prng.chance(3, 4) { 1 } else { prng.between(2, cast.len() as u64) };
        let kinds = [Absence::Frozen, Absence::Frozen, Absence::CutOff, Absence::CutFromMetadata];
        let absences = (0..away).map(|_| *prng.pick(&kinds)).collect();
        // Most outages outlast a session's lease, and some end at about the moment of the fence.
        let length_ms = if prng.chance(1, 5) { prng.between(9_000, 11_000) } else { prng.between(11_000, 15_000) };
        let delay = (away > 1 && prng.chance(1, 3)).then(|| Duration::from_millis(prng.below(4_000)));
        let twists = [Twist::StorageGoesFirst, Twist::LeaderCrashes, Twist::Fenced, Twist::WorkerDies, Twist::Relapse];
        let twist = prng.chance(1, 3).then(|| *prng.pick(&twists));
        Self {
            jobs,
            cast,
            starts_alone,
            others_join: false,
            is_strict: false,
            is_exclusive: false,
            has_large_buffer: false,
            is_limited: false,
            rest: None,
            absences,
            delay,
            length: Duration::from_millis(length_ms),
            twist,
        }
    }

    /// A round in which only the first host is away, for less or more than 10 s, and the second may replace it.
    pub(super) fn draw_succession(prng: &mut Prng) -> Self {
        let mut plan = Self { jobs: vec![Job::Succession], delay: None, ..Self::draw(prng) };
        plan.absences.truncate(1);
        plan.others_join = plan.starts_alone && prng.chance(1, 2);
        plan.is_strict = prng.chance(1, 4);
        plan.rest = prng.chance(1, 2).then(|| Duration::from_millis(prng.below(6_000)));
        if prng.chance(1, 5) {
            plan.length = Duration::from_millis(prng.between(500, 9_000));
        }
        plan
    }

    /// A round in which only the first host is away, and the second checks what it has left.
    pub(super) fn draw_crash(prng: &mut Prng) -> Self {
        let mut plan = Self { jobs: vec![Job::Crash], delay: None, ..Self::draw(prng) };
        plan.cast.truncate(2);
        plan.starts_alone = prng.chance(1, 3);
        plan.is_exclusive = plan.starts_alone && prng.chance(1, 2);
        plan.has_large_buffer = prng.chance(2, 3);
        plan.rest = prng.chance(1, 6).then(|| Duration::from_millis(prng.below(1_500)));
        let mut twists = vec![Twist::StorageGoesFirst, Twist::StorageStaysAway, Twist::WorkerDiesFirst];
        if prng.chance(2, 5) {
            (plan.absences, plan.length) = (vec![Absence::Crashed], HARMLESS_SILENCE);
        } else {
            plan.absences.truncate(1);
        }
        if plan.absences != [Absence::Crashed] && !plan.is_exclusive {
            twists.extend([Twist::LeaderCrashes, Twist::Fenced, Twist::WorkerDies, Twist::Relapse]);
            twists.extend([Twist::CrashesInReplay; 3]);
        }
        plan.twist = prng.chance(1, 2).then(|| *prng.pick(&twists));
        plan
    }

    /// A round without an outage, in which hosts come for locks that another grants under its write leases.
    pub(super) fn draw_visits(prng: &mut Prng) -> Self {
        Self { jobs: vec![Job::Visit; 3], starts_alone: false, absences: Vec::new(), twist: None, ..Self::draw(prng) }
    }

    /// A round in which only the first host is away, and the second writes to its file as it resumes.
    pub(super) fn draw_rivals(prng: &mut Prng) -> Self {
        let mut plan = Self { jobs: vec![Job::Rival], starts_alone: false, delay: None, ..Self::draw(prng) };
        plan.absences.truncate(1);
        // A closed file would otherwise be stored within milliseconds.
        plan.twist = plan.twist.or(Some(Twist::StorageGoesFirst));
        plan
    }

    /// A round without an outage, in which the programs fill the volume.
    pub(super) fn draw_limited(prng: &mut Prng) -> Self {
        let jobs = vec![*prng.pick(&[Job::Log, Job::Log, Job::Spool])];
        Self { jobs, starts_alone: false, is_limited: true, absences: Vec::new(), twist: None, ..Self::draw(prng) }
    }

    pub(super) fn takes_all_away(&self) -> bool {
        self.absences.len() == self.cast.len()
    }

    /// Whether no session may end: the outage is short, no host is away, or all share one outage, after which each gets
    /// time to return.
    pub(super) fn forbids_fences(&self) -> bool {
        let is_shared = self.absences.is_empty() || (self.takes_all_away() && self.delay.is_none());
        (is_shared || self.length < HARMLESS_SILENCE) && !matches!(self.twist, Some(Twist::Fenced | Twist::Relapse))
    }

    /// Whether a host's calls may fail once it has been fenced. These are the exceptions of P4.
    pub(super) fn allows_failure(&self, host: usize, round: &Round) -> bool {
        // A new worker lacks the bytes that its predecessor had stored without a size commit.
        let is_struck = matches!(self.twist, Some(Twist::Fenced | Twist::WorkerDies | Twist::WorkerDiesFirst));
        let has_crashed =
            self.absences.first() == Some(&Absence::Crashed) || self.twist == Some(Twist::CrashesInReplay);
        let is_first = host == self.cast[0];
        // Any change takes something from a host that has the volume to itself. A succession knows if it makes one.
        let has_lost_volume = self.starts_alone && self.jobs != [Job::Succession];
        (is_first && (has_lost_volume || is_struck || has_crashed || round.is_contested.get()))
            || round.hosts[host].has_left_log.get()
            || !self.jobs.iter().all(|job| job.is_harmless())
    }
}
