//! Runs several hosts against a model of the service and of their kernels' locks, with random delays.

use super::*;
use holdfast_types::prng::Prng;
use holdfast_wire::lock::LockKind;
use std::time::Duration;

const DIRECTORY: InodeId = InodeId(7);
const MILLISECOND: Duration = Duration::from_millis(1);

/// What a program does with its handle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Plan {
    Idle,
    List,
    /// `flock` with `LOCK_NB`, once.
    Try(LockKind),
    Wait(LockKind),
}

struct Program {
    plan: Plan,
    /// For how many milliseconds it keeps its lock or its handle.
    lasts: u64,
    is_admitted: bool,
    lock: Option<LockKind>,
    closes: Option<Instant>,
}

struct Host {
    locks: DirectoryLocks,
    programs: BTreeMap<u64, Program>,
    token: Allowed,
    stand_in: Allowed,
    /// Each action with the time at which it takes effect.
    in_flight: Vec<(Instant, Action)>,
    is_reachable: bool,
}

struct World {
    now: Instant,
    random: Prng,
    hosts: Vec<Host>,
    handles: u64,
    commits: u64,
    demands: u64,
    granted: u64,
    refused: u64,
    failed_opens: u64,
    /// The kernels have the listing.
    is_cached: bool,
}

/// What is left for others beside a lock or a token.
fn beside(held: Allowed) -> Allowed {
    match held {
        Allowed::Nothing => Allowed::Exclusive,
        Allowed::Shared => Allowed::Shared,
        Allowed::Exclusive => Allowed::Nothing,
    }
}

impl Host {
    fn held(&self) -> Allowed {
        self.programs.values().map(|program| Allowed::by_token(program.lock)).max().unwrap_or(Allowed::Nothing)
    }
}

impl World {
    fn new(seed: u64, hosts: usize) -> Self {
        let host = |_| Host {
            locks: DirectoryLocks::default(),
            programs: BTreeMap::new(),
            token: Allowed::Nothing,
            stand_in: Allowed::Exclusive,
            in_flight: Vec::new(),
            is_reachable: true,
        };
        let (now, random, hosts) = (Instant(1), Prng::new(seed), (0..hosts).map(host).collect());
        Self {
            now,
            random,
            hosts,
            handles: 0,
            commits: 0,
            demands: 0,
            granted: 0,
            refused: 0,
            failed_opens: 0,
            is_cached: false,
        }
    }

    fn open(&mut self, host: usize, plan: Plan, lasts: u64, is_nonblocking: bool) {
        self.handles += 1;
        let program = Program { plan, lasts, is_admitted: false, lock: None, closes: None };
        self.hosts[host].programs.insert(self.handles, program);
        let open = Open {
            handle: self.handles,
            thread: 1,
            flags: 0,
            is_nonblocking,
            is_cached: self.is_cached,
            is_sole: false,
        };
        self.step(host, Event::Opening(open));
    }

    fn step(&mut self, host: usize, event: Event) {
        let mut actions = Actions::new();
        self.hosts[host].locks.step(self.now, DIRECTORY, event, &mut actions);
        self.start(host, actions);
    }

    fn start(&mut self, host: usize, actions: Actions) {
        for (_, action) in actions {
            let host = &mut self.hosts[host];
            match action {
                Action::Admit { handle, .. } => host.programs.get_mut(&handle).unwrap().is_admitted = true,
                Action::Refuse(handle) => self.failed_opens += u64::from(host.programs.remove(&handle).is_some()),
                _ => host.in_flight.push((self.now + MILLISECOND * (1 + self.random.below(5) as u32), action)),
            }
        }
    }

    fn others(&self, host: usize) -> impl Iterator<Item = usize> + use<> {
        (0..self.hosts.len()).filter(move |other| *other != host)
    }

    fn finish(&mut self, host: usize, action: Action) {
        let strongest = self.others(host).max_by_key(|other| self.hosts[*other].token).unwrap();
        let left = beside(self.hosts[strongest].token);
        match action {
            Action::Test { is_demanded } => {
                if left < Allowed::Exclusive {
                    self.demands += u64::from(is_demanded);
                    self.step(strongest, Event::Wanted);
                }
                self.step(host, Event::Tested(left));
            }
            Action::SetToken { to, .. } => {
                self.commits += 1;
                if to <= left {
                    self.hosts[host].token = to;
                }
                self.step(host, Event::TokenSet(Some(to <= left)));
            }
            Action::SetStandIn { to, .. } => {
                let this = &mut self.hosts[host];
                if this.is_reachable {
                    this.stand_in = to.max(this.held());
                }
                let allowed = this.stand_in;
                self.step(host, Event::StandInSet(allowed));
            }
            Action::Admit { .. } | Action::Refuse(_) => unreachable!(),
        }
    }

    fn run_program(&mut self, host: usize, handle: u64) {
        let now = self.now;
        let this = &mut self.hosts[host];
        let possible = this.stand_in.min(beside(this.held()));
        let Some(program) = this.programs.get_mut(&handle).filter(|program| program.is_admitted) else { return };
        let end = Some(now + MILLISECOND * program.lasts as u32);
        match (program.closes, program.plan) {
            (Some(at), _) if at > now => {}
            (Some(_), _) => {
                this.programs.remove(&handle);
                self.step(host, Event::Closed(handle));
            }
            (None, Plan::Idle) => program.closes = end,
            (None, Plan::List) => {
                program.closes = end;
                self.step(host, Event::Used(handle));
            }
            (None, Plan::Try(kind) | Plan::Wait(kind)) if Allowed::by_token(Some(kind)) <= possible => {
                (program.lock, program.closes) = (Some(kind), end);
                self.granted += 1;
            }
            (None, Plan::Try(_)) => {
                program.closes = Some(now);
                self.refused += 1;
            }
            (None, Plan::Wait(_)) => {}
        }
    }

    /// What was in flight takes effect or not, and its answers are lost. The waiting opens are repeated.
    fn replace_worker(&mut self, host: usize) {
        let known = self.hosts[host].token;
        for (_, action) in std::mem::take(&mut self.hosts[host].in_flight) {
            let left = self.others(host).map(|other| beside(self.hosts[other].token)).min().unwrap();
            let this = &mut self.hosts[host];
            match action {
                _ if self.random.below(2) == 0 => {}
                Action::SetToken { to, .. } if to <= left => this.token = to,
                Action::SetStandIn { to, .. } => this.stand_in = to.max(this.held()),
                _ => {}
            }
        }
        let this = &mut self.hosts[host];
        let (open, waiting): (Vec<u64>, Vec<u64>) = this.programs.keys().partition(|n| this.programs[*n].is_admitted);
        this.locks = DirectoryLocks::default();
        this.locks.restore(self.now, DIRECTORY, &open, known, this.stand_in);
        for handle in waiting {
            let open = Open { handle, thread: 1, flags: 0, is_nonblocking: false, is_cached: false, is_sole: false };
            self.step(host, Event::Opening(open));
        }
    }

    fn run(&mut self, milliseconds: u64) {
        for _ in 0..milliseconds {
            self.now = self.now + MILLISECOND;
            for host in 0..self.hosts.len() {
                let (now, mut actions) = (self.now, Actions::new());
                self.hosts[host].locks.tick(now, &mut actions);
                self.start(host, actions);
                for (_, action) in self.hosts[host].in_flight.extract_if(.., |(at, _)| *at <= now).collect::<Vec<_>>() {
                    self.finish(host, action);
                }
                for handle in self.hosts[host].programs.keys().copied().collect::<Vec<_>>() {
                    self.run_program(host, handle);
                }
                let Host { programs, token, stand_in, .. } = &self.hosts[host];
                let is_open = programs.values().any(|program| program.is_admitted);
                assert!(!is_open || stand_in <= token, "host {host} allows {stand_in:?} with the token {token:?}");
            }
        }
    }

    fn assert_nothing_is_left(&mut self) {
        self.run(1000);
        for host in &self.hosts {
            assert_eq!((host.programs.len(), host.token, host.stand_in), (0, Allowed::Nothing, Allowed::Exclusive));
            assert!(host.locks.directories().is_empty() && host.locks.next_tick().is_none());
        }
    }
}

#[test]
fn no_host_allows_a_lock_without_its_token_and_every_wait_ends() {
    let kinds = [LockKind::Exclusive, LockKind::Shared];
    let plans = [[Plan::Idle, Plan::List], kinds.map(Plan::Try), kinds.map(Plan::Wait)].concat();
    for seed in 0..30 {
        let mut world = World::new(seed, 3);
        for _ in 0..40 {
            let mut below = |bound| world.random.below(bound);
            let (host, plan, pause) = (below(3) as usize, plans[below(6) as usize], below(150));
            let (lasts, is_nonblocking, crashes) = ([1, 20, 700][below(3) as usize], below(3) == 0, below(8) == 0);
            world.open(host, plan, lasts, is_nonblocking);
            world.run(pause % 7);
            if crashes {
                world.replace_worker(host);
            }
            world.run(pause);
        }
        for _ in 0..90 {
            if world.hosts.iter().any(|host| !host.programs.is_empty()) {
                world.run(1000);
            }
        }
        world.assert_nothing_is_left();
        assert_eq!(world.failed_opens, 0, "seed {seed}");
    }
}

#[test]
fn hosts_that_only_list_or_sync_soon_stop_asking() {
    for (is_nonblocking, commits_max) in [(true, 0), (false, 10)] {
        let mut world = World::new(1, 2);
        for _ in 0..5000 {
            for host in 0..2 {
                if world.hosts[host].programs.is_empty() {
                    world.open(host, Plan::List, 1, is_nonblocking);
                }
            }
            world.run(1);
        }
        assert!(world.commits <= commits_max && world.handles > 3000, "{} of {}", world.commits, world.handles);
        assert_eq!(world.demands, 0, "a silent host would be fenced");
        world.assert_nothing_is_left();
    }
}

#[test]
fn a_free_lock_is_granted_beside_another_hosts_idle_handle() {
    let mut world = World::new(1, 2);
    world.open(0, Plan::Idle, 30_000, false);
    for _ in 0..50 {
        world.run(400);
        world.open(1, Plan::Try(LockKind::Exclusive), 1, false);
    }
    world.run(1000);
    assert_eq!((world.granted, world.refused), (50, 0));
}

#[test]
fn a_lock_through_what_looks_like_a_listing_is_refused_only_once() {
    let mut world = World::new(1, 2);
    for _ in 0..10 {
        world.open(0, Plan::Try(LockKind::Exclusive), 1, true);
        world.run(5000);
    }
    assert_eq!((world.granted, world.refused), (9, 1));
}

#[test]
fn a_cached_listing_does_not_hide_a_refused_lock_for_good() {
    let mut world = World::new(1, 2);
    world.is_cached = true;
    for _ in 0..100 {
        for plan in [Plan::List, Plan::Try(LockKind::Exclusive)] {
            world.open(0, plan, 1, true);
            world.run(300);
        }
    }
    assert!(world.granted > 50, "{} of 100 locks were granted", world.granted);
}

#[test]
fn shared_locks_exclude_only_an_exclusive_one_and_a_refusal_demands_the_token() {
    let mut world = World::new(1, 3);
    for (host, kind) in [LockKind::Shared, LockKind::Shared, LockKind::Exclusive].into_iter().enumerate() {
        world.open(host, Plan::Try(kind), 5000, false);
        world.run(700);
    }
    assert_eq!((world.granted, world.refused), (2, 1));
    assert!(world.demands > 0);
}

#[test]
fn an_open_without_a_stand_in_needs_the_token() {
    let mut world = World::new(1, 2);
    world.hosts[1].is_reachable = false;
    world.open(1, Plan::List, 1, true);
    world.run(100);
    assert!(world.hosts[1].programs.is_empty() && world.failed_opens == 0);
    world.open(0, Plan::Wait(LockKind::Exclusive), 20_000, false);
    world.run(100);
    world.open(1, Plan::List, 1, true);
    world.run(20_000);
    assert_eq!(world.failed_opens, 1);
    world.assert_nothing_is_left();
}
