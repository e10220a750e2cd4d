//! The operator: takes snapshots of the clients' volume, and reads, clones, changes, rolls back and deletes the members
//! of its family, all during the faults.
//!
//! Its work is written as `async` tasks (`plan`), which ask the simulator for one thing at a time (`port`). This module
//! carries that out. The operator has an actor for administration and one for each mount (`visitor`).

pub(super) mod album;
mod direct;
mod excuses;
pub(super) mod hands;
pub(super) mod image;
pub(super) mod plan;
mod port;
mod visitor;

use super::net::Body;
use super::task::Step;
use super::{Local, Sim};
use album::Album;
use hands::Hands;
use holdfast_client_core::{ClientError, Reply};
use holdfast_sim::{Actor, Clock, WorldTime};
use holdfast_types::prng::Prng;
use holdfast_types::{SessionId, ShardId};
use holdfast_wire::chunk::ChunkAnswer;
use holdfast_wire::metadata::Request;
use port::{Got, Port, Task, Want};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;
use visitor::Visitor;

/// The timeout of an administrator's request.
const PATIENCE: Duration = Duration::from_secs(2);

pub(super) struct Operator {
    pub(super) admin: Actor,
    pub(super) album: Rc<RefCell<Album>>,
    /// The operator's own random stream.
    pub(super) prng: Prng,
    /// The sessions of the operator's mounts.
    pub(super) sessions: BTreeSet<SessionId>,
    /// The earliest time for the next writes that are aimed at a resync.
    pub(super) forks_after: WorldTime,
    /// The host of the mount that the tasks share.
    usual_host: Actor,
    /// The host of each task that has chosen another.
    chosen_hosts: BTreeMap<u64, Actor>,
    visitors: BTreeMap<Actor, Visitor>,
    tasks: BTreeMap<u64, Task>,
    /// Unanswered requests by call id, each with its task and its server.
    asked: BTreeMap<u64, (u64, Actor)>,
}

impl Operator {
    /// The number of unfinished tasks.
    pub(super) fn tasks(&self) -> usize {
        self.tasks.len()
    }

    /// The actor of the mount that a task uses.
    fn visitor_of(&self, task: u64) -> Actor {
        self.chosen_hosts.get(&task).copied().unwrap_or(self.usual_host)
    }
}

impl Sim {
    /// Adds the operator. Runs without it have no such actors, because each actor shifts the random stream.
    pub(super) fn hire_operator(&mut self) {
        let [admin, visitor] = [(); 2].map(|()| self.world.add_actor(Clock::exact()));
        let album = Album { main_shard: self.setup.main_shard, slots: self.servers.len() as u64, ..Album::default() };
        self.operator = Some(Operator {
            admin,
            album: Rc::new(album.into()),
            prng: Prng::new(self.seed).fork(0x5a90),
            sessions: BTreeSet::new(),
            forks_after: self.world.now(),
            usual_host: visitor,
            chosen_hosts: BTreeMap::new(),
            visitors: BTreeMap::new(),
            tasks: BTreeMap::new(),
            asked: BTreeMap::new(),
        });
    }

    pub(super) fn operator(&mut self) -> &mut Operator {
        self.operator.as_mut().expect("this run has an operator")
    }

    /// Starts a task of the operator.
    pub(super) fn spawn(&mut self, work: impl AsyncFnOnce(Hands) -> Result<(), String> + 'static) {
        let (task, port) = (self.next_call(), Port::default());
        let operator = self.operator();
        let hands = Hands::new(port.clone(), operator.album.clone(), operator.prng.fork(task));
        operator.tasks.insert(task, Task::new(port, async move { work(hands).await }));
        self.wake(task, Duration::ZERO, Got::Nothing);
    }

    fn wake(&mut self, task: u64, delay: Duration, got: Got) {
        let operator = self.operator();
        operator.tasks[&task].give(got);
        let admin = operator.admin;
        self.world.after(admin, delay, Local::Task { task });
    }

    fn run_task(&mut self, task: u64) {
        let (volume, is_closing) = (self.record.volume, self.calls_left == 0);
        let operator = self.operator();
        operator.album.borrow_mut().follow(volume, is_closing);
        match operator.tasks.get_mut(&task).expect("only a waiting task is woken").poll() {
            Step::Done(Ok(())) => _ = operator.tasks.remove(&task),
            Step::Done(Err(reason)) => self.fail(format!("snapshots: {reason}")),
            Step::Wants(Want::Sleep(delay)) => self.wake(task, delay, Got::Nothing),
            Step::Wants(Want::Order) => {
                let order = self.record.order();
                self.wake(task, Duration::ZERO, Got::Order(order));
            }
            Step::Wants(Want::Act(act)) => {
                act(self);
                self.wake(task, Duration::ZERO, Got::Nothing);
            }
            Step::Wants(Want::Ask { server, envelope }) => {
                let (admin, call, to) = (operator.admin, self.next_call(), self.servers[server].actor);
                self.operator().asked.insert(call, (task, to));
                self.send(admin, to, Body::Ask { call, envelope, patience: PATIENCE });
                self.world.after(admin, PATIENCE, Local::CallTimeout { call });
            }
            Step::Wants(Want::Chunk { node, request, payload }) => {
                let (admin, call, to) = (operator.admin, self.next_call(), self.nodes[node].actor);
                self.operator().asked.insert(call, (task, to));
                self.send(admin, to, Body::Chunk { call, request, payload, patience: PATIENCE });
                self.world.after(admin, PATIENCE, Local::CallTimeout { call });
            }
            Step::Wants(Want::Host(actor)) => {
                operator.chosen_hosts.insert(task, actor);
                self.wake(task, Duration::ZERO, Got::Nothing);
            }
            Step::Wants(Want::Mount { name, read_only, attempt }) => self.visit(task, name, read_only, attempt),
            Step::Wants(Want::Browse(browse)) => self.browse(task, browse),
            Step::Wants(Want::Call(call)) => self.visitor_call(task, call),
        }
    }

    /// Ends the sessions of crashed clients, which would fail every snapshot.
    fn fence_the_dead(&mut self) {
        let dead = self.record.mounts.iter().filter(|mount| mount.over && !mount.clean);
        let sessions: Vec<SessionId> = dead.filter_map(|mount| mount.session).collect();
        for session in sessions {
            if !self.truth[1].ended.contains_key(&session) {
                self.ask_as_admin(ShardId::CLUSTER, Request::FenceSession { session });
                self.ask_as_admin(self.setup.main_shard, Request::EndSession { session });
            }
        }
    }

    /// The sessions of the clients that are running.
    fn live_sessions(&self) -> Vec<SessionId> {
        self.record.mounts.iter().filter(|mount| !mount.over).filter_map(|mount| mount.session).collect()
    }

    fn call_returned(&mut self, task: u64, result: Result<Reply, ClientError>) {
        let is_due = self.setup.directed || self.operator().album.borrow().excuses.has_lost_files();
        let has_met_loss = || self.operator.as_ref().is_some_and(|it| self.losses.has_refused(&it.sessions));
        if result == Err(ClientError::Damaged) && !is_due && !has_met_loss() {
            return self.fail("snapshots: a call met a block that is not lost".into());
        }
        self.wake(task, Duration::ZERO, Got::Reply(result));
    }

    fn admin_answered(&mut self, call: u64, got: Got) {
        if let Some((task, _)) = self.operator().asked.remove(&call) {
            self.wake(task, Duration::ZERO, got);
        }
    }

    pub(super) fn operator_message(&mut self, to: Actor, body: Body) {
        match body {
            Body::Answer { call, answer } if to == self.operator().admin => {
                self.admin_answered(call, Got::Answer(answer.result));
            }
            Body::ChunkDone { call, answer, .. } if to == self.operator().admin => {
                self.admin_answered(
                    call,
                    if matches!(answer, ChunkAnswer::Done { .. }) { Got::Done } else { Got::Nothing },
                );
            }
            body => self.visitor_message(to, body),
        }
    }

    pub(super) fn operator_local(&mut self, actor: Actor, what: Local) {
        match what {
            Local::Task { task } => self.run_task(task),
            Local::CallTimeout { call } if actor == self.operator().admin => self.admin_answered(call, Got::Nothing),
            what => self.visitor_local(actor, what),
        }
    }

    pub(super) fn operator_broken(&mut self, actor: Actor, peer: Actor) {
        let operator = self.operator();
        if actor != operator.admin {
            return self.visitor_broken(actor, peer);
        }
        let lost: Vec<u64> = operator.asked.iter().filter(|(_, (_, to))| *to == peer).map(|(call, _)| *call).collect();
        lost.into_iter().for_each(|call| self.admin_answered(call, Got::Nothing));
    }
}
