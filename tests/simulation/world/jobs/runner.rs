//! Runs the processes of one round between the simulator's events. A process on a frozen host makes no call.

use super::process::{Condition, Exit, Got, Process, Task, Want};
use super::round::Round;
use crate::net::{Body, Message};
use crate::script::{JOB, State};
use crate::task::Step;
use crate::{Local, Sim};
use holdfast_client_core::{Call, ClientError, Reply};
use holdfast_sim::{Event, WorldTime};
use holdfast_wire::chunk::ChunkOp;
use std::rc::Rc;
use std::time::Duration;

/// The longest time from the return of a process's call to its next one, so that a pause can fall between any two.
const CALL_GAP_US: u64 = 200;
/// Every wait of the director ends within this time, which allows for several fences in a row.
const PROGRESS_WITHIN: Duration = Duration::from_secs(90);
/// Idle programs get busy within this time, so that some of their calls meet a resume.
const WAKE_WITHIN: Duration = Duration::from_millis(3);
const SLICE: Duration = Duration::from_millis(50);

/// What a process waits for.
enum Wait {
    Time(WorldTime),
    Condition(Condition),
    /// To make this call, once the time has come and its host runs.
    Host(WorldTime, usize, Call),
    /// The return of the call with this record.
    Return(usize),
}

pub(crate) struct Runner {
    round: Rc<Round>,
    tasks: Vec<(Task, Wait)>,
    /// The last server that has led the volume's shard.
    leader: Option<usize>,
}

impl Runner {
    pub(crate) fn new(round: Rc<Round>) -> Self {
        Self { round, tasks: Vec::new(), leader: None }
    }

    pub(crate) fn spawn(
        &mut self,
        sim: &Sim,
        host: usize,
        program: impl AsyncFnOnce(&mut Process) -> Exit<()> + 'static,
    ) {
        let task = Process::task(self.round.clone(), host, sim.prng.fork(self.round.next_number()), program);
        self.tasks.push((task, Wait::Time(sim.world.now())));
    }

    /// The processes that have not exited.
    pub(crate) fn processes(&self) -> usize {
        self.tasks.len()
    }

    /// Sets the programs' pace.
    pub(crate) fn set_busy(&mut self, sim: &Sim, is_busy: bool) {
        self.round.is_busy.set(is_busy);
        for (_, wait) in &mut self.tasks {
            if is_busy && let Wait::Time(at) = wait {
                *at = (*at).min(sim.world.now() + WAKE_WITHIN);
            }
        }
    }

    pub(crate) fn run_for(&mut self, sim: &mut Sim, time: Duration) -> Result<(), String> {
        self.run(sim, time, |_, _| false).map(drop)
    }

    /// Runs until a condition holds. Fails if it does not in time.
    pub(crate) fn run_until(&mut self, sim: &mut Sim, is_done: impl Fn(&Sim, &Self) -> bool) -> Result<(), String> {
        if self.run(sim, PROGRESS_WITHIN, is_done)? {
            return Ok(());
        }
        let calls = self.tasks.iter().filter_map(|(_, wait)| match wait {
            Wait::Return(record) => Some(crate::shorten(format!("{:?}", sim.record.calls[*record]))),
            Wait::Time(_) | Wait::Condition(_) | Wait::Host(..) => None,
        });
        Err(format!("no progress in {:?}; waiting: {:?}", self.round.stage.get(), calls.collect::<Vec<_>>()))
    }

    /// Runs until a condition holds, for `time` at most. Returns whether it does.
    pub(crate) fn run(
        &mut self,
        sim: &mut Sim,
        time: Duration,
        is_done: impl Fn(&Sim, &Self) -> bool,
    ) -> Result<bool, String> {
        let end = sim.world.now() + time;
        loop {
            self.round.now.set(sim.world.now().since(WorldTime(0)));
            self.follow_fences(sim);
            self.follow_leader(sim);
            while self.poll(sim)? {}
            sim.failure.take().map_or(Ok(()), Err)?;
            let now = sim.world.now();
            if is_done(sim, self) || now >= end {
                return Ok(is_done(sim, self));
            }
            let timers = self.tasks.iter().filter_map(|(_, wait)| match wait {
                Wait::Time(at) | Wait::Host(at, ..) => Some(*at).filter(|at| *at > now),
                Wait::Condition(_) | Wait::Return(_) => None,
            });
            match sim.world.next(timers.fold(end.min(now + SLICE), WorldTime::min)) {
                Some(event) => {
                    self.check_taking(sim, &event)?;
                    sim.handle(event);
                }
                None => sim.check_beliefs()?,
            }
        }
    }

    fn follow_leader(&mut self, sim: &Sim) {
        let Some(new) = sim.leader_of(1) else { return };
        if let Some(old) = self.leader.replace(new).filter(|old| *old != new) {
            let [old, new] = [old, new].map(|at| sim.world.civil_now(sim.servers[at].actor).as_nanos());
            self.round.clock_set_back.update(|nanos| nanos + (old - new).max(0));
        }
    }

    fn follow_fences(&self, sim: &Sim) {
        for &at in &self.round.cast {
            let host = &self.round.hosts[at];
            host.is_fenced.set(sim.session_of(at).is_some_and(|session| sim.truth[1].ended.contains_key(&session)));
            host.was_fenced.set(host.was_fenced.get() || host.is_fenced.get());
        }
    }

    /// No change of a held file reaches a storage node while its holder is silent and not fenced.
    fn check_taking(&self, sim: &Sim, event: &Event<Message, Local>) -> Result<(), String> {
        let (Some(taking), Event::Message { from, message, .. }) = (self.round.taking.get(), event) else {
            return Ok(());
        };
        let Body::Chunk { request, .. } = &message.body else { return Ok(()) };
        let (ChunkOp::Write { chunk, .. }
        | ChunkOp::Patch { chunk, .. }
        | ChunkOp::Zero { chunk, .. }
        | ChunkOp::Allocate { chunk, .. }) = &request.op
        else {
            return Ok(());
        };
        let holder = &self.round.hosts[taking.holder];
        let is_silent = holder.silence_at(taking.began).is_some_and(|silence| silence.contains(&self.round.now.get()));
        let is_takers = *from == sim.clients[taking.taker].actor && chunk.inode == taking.inode;
        if is_takers && is_silent && !holder.is_fenced.get() {
            return Err(format!("a change reaches storage while the holder is silent and not fenced: {taking:?}"));
        }
        Ok(())
    }

    /// Lets one process go on. Returns whether there was one.
    fn poll(&mut self, sim: &mut Sim) -> Result<bool, String> {
        let mut waits = self.tasks.iter_mut().enumerate();
        let Some((at, got)) = waits.find_map(|(at, (_, wait))| Some((at, wait.advance(sim, &self.round)?))) else {
            return Ok(false);
        };
        let (mut task, _) = self.tasks.remove(at);
        let now = sim.world.now();
        task.give(got);
        let wait = match task.poll() {
            Step::Done(result) => return result.map(|()| true),
            Step::Wants(Want::Sleep(time)) => Wait::Time(now + time),
            Step::Wants(Want::Until(condition)) => Wait::Condition(condition),
            Step::Wants(Want::Call(host, call)) => {
                Wait::Host(now + Duration::from_micros(sim.prng.below(CALL_GAP_US)), host, call)
            }
            Step::Wants(Want::Spawn(child)) => {
                self.tasks.push((child, Wait::Time(now)));
                Wait::Time(now)
            }
        };
        self.tasks.push((task, wait));
        Ok(true)
    }
}

impl Wait {
    /// Makes a call that is due. Returns the result of a wait that is over.
    fn advance(&mut self, sim: &mut Sim, round: &Round) -> Option<Got> {
        let gone = || Err(ClientError::SessionOver { reason: "the mount is gone".into() });
        match self {
            Self::Time(at) => (*at <= sim.world.now()).then_some(Ok(Reply::Done)),
            Self::Condition(holds) => holds(round).then_some(Ok(Reply::Done)),
            Self::Host(at, host, call) => {
                let client = &sim.clients[*host];
                if sim.world.now() < *at
                    || !sim.world.is_running(client.actor)
                    || client.script.state == State::Mounting
                {
                    return None;
                }
                if client.mount.is_none() {
                    return Some(gone());
                }
                let record = sim.record.calls.len();
                sim.call(*host, JOB, call.clone());
                *self = Self::Return(record);
                self.advance(sim, round)
            }
            Self::Return(record) => {
                let record = &sim.record.calls[*record];
                let result = record.returned.as_ref().map(|returned| returned.result.clone());
                result.or_else(|| sim.clients[record.client].mount.is_none().then(gone))
            }
        }
    }
}
