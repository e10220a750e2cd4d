//! A job writes a counter to one volume and then to another, from two mounts, while the operator takes groups of both.
//! In each group the first counter must equal the second, or exceed it by one. A leader crashes at each stage in turn.
//! The seed selects the volumes' shard, and whether they are of one family.

use super::crossing::run_told_with;
use super::outage::{expect, name};
use super::shards::run_told_in_shard_2;
use super::timing::mount;
use super::{Failure, Outcome, Sim};
use crate::life::volumes::create;
use crate::snapshots::album::{Content, Member};
use crate::snapshots::hands::{Hands, unexpected};
use holdfast_client_core::{Call, HandleId, OpenMode, Reply};
use holdfast_journal::memory::Loss;
use holdfast_sim::{Actor, Clock};
use holdfast_types::{InjectedBug, InodeId, VolumeId};
use holdfast_wire::metadata::Response;
use holdfast_wire::namespace::NewNode;
use holdfast_wire::snapshot::SnapshotRequest;
use std::cell::{Cell, OnceCell};
use std::rc::Rc;
use std::time::Duration;

/// Deadline for the whole scenario.
const OVER_BY: Duration = Duration::from_secs(150);
const STAGES: [&str; 5] = ["flushing", "pausing", "sealing", "committing", "listing"];
/// Shorter than any stage, each of which needs a round trip.
const GLANCE: Duration = Duration::from_micros(20);

/// The number of seeds that cover both shards, each with one family and with two.
pub const GROUP_LAYOUTS: u64 = 4;

/// What the job and the operator share.
#[derive(Default)]
struct Job {
    volumes: OnceCell<[Member; 2]>,
    /// The last number whose writes to both volumes have returned.
    written: Cell<u64>,
    is_over: Cell<bool>,
}

impl Job {
    fn volumes(&self) -> &[Member; 2] {
        self.volumes.get().expect("the job has begun")
    }

    async fn count(&self, mut hands: Hands, is_one_family: bool) -> Result<(), String> {
        let first = create_in_main_shard(&mut hands).await?;
        let second = if is_one_family {
            let origin = hands.take(first.id, Content::default()).await?.ok_or("no snapshot to clone")?;
            hands.clone_from(&origin).await?
        } else {
            create_in_main_shard(&mut hands).await?
        };
        let mut files = Vec::new();
        for volume in self.volumes.get_or_init(|| [first, second]) {
            files.push(open_counter(&hands, volume).await?);
        }
        while !self.is_over.get() {
            let number = self.written.get() + 1;
            for (host, handle) in files.iter().copied() {
                let data = number.to_le_bytes().to_vec().into();
                hands.call_on(host, Call::write(handle, 0, data)).await?;
                // So that a pause can begin between the two writes.
                hands.sleep(0, 3).await;
            }
            self.written.set(number);
        }
        for (host, handle) in files {
            hands.call_on(host, Call::Release { handle }).await?;
            hands.call_on(host, Call::Unmount).await?;
        }
        Ok(())
    }

    /// Takes a group and judges it. A crash of one leader must not make it fail, because the request is repeated.
    async fn take_group(&self, mut hands: Hands) -> Result<(), String> {
        let (name, least) = (hands.draw_name(), self.written.get());
        let answered = hands.take_group(self.volumes(), name.clone()).await?.ok_or("the group has failed")?;
        let list = SnapshotRequest::List { volume: None, name: Some(name), after: VolumeId(0) };
        let listed = match hands.ask_snapshots(list).await {
            Ok(Response::Snapshots(listed)) => listed,
            other => return Err(unexpected(other)),
        };
        let mut counters = Vec::new();
        for snapshot in &listed {
            let (id, source) = (snapshot.id, Some(snapshot.source));
            let member = Member { id, name: snapshot.full_name(), source, content: Content::default() };
            // The end of the run reads it again.
            hands.album().add(member.clone());
            hands.visit(&member, 0).await?;
            counters.push(counter_in(&member)?);
        }
        let [first, second] = counters[..] else { return Err(format!("the group is listed as {listed:?}")) };
        if first != second && first != second + 1 {
            return Err(format!("a group is not one instant: its counters are {first} and {second}"));
        }
        expect("the group has every write from before its request", second >= least, true)?;
        let is_as_listed = answered.iter().map(|member| member.id).eq(listed.iter().map(|snapshot| snapshot.id));
        expect("the answer has the listed snapshots", is_as_listed, true)
    }
}

/// A new volume goes to the shard with the least load, so this may make others first.
async fn create_in_main_shard(hands: &mut Hands) -> Result<Member, String> {
    loop {
        let volume = create(hands, &Default::default()).await?.ok_or("no volume was created")?;
        if volume.id.shard() == hands.album().main_shard {
            return Ok(volume);
        }
    }
}

/// Mounts a volume on a new host, and creates its counter.
async fn open_counter(hands: &Hands, volume: &Member) -> Result<(Actor, HandleId), String> {
    let host = hands.with(|sim| sim.world.add_actor(Clock::exact())).await;
    hands.mount_on(host, volume).await?;
    let (parent, name, node) = (InodeId::ROOT, name("counter"), NewNode::File);
    let open = Some(OpenMode { write: true, ..OpenMode::default() });
    let create = Call::Create { parent, name, node, mode: 0o644, umask: 0, uid: 0, gid: 0, exclusive: true, open };
    match hands.call_on(host, create).await? {
        Reply::Created { handle: Some(handle), .. } => Ok((host, handle)),
        other => Err(unexpected(other)),
    }
}

fn counter_in(snapshot: &Member) -> Result<u64, String> {
    let file = snapshot.content.get().and_then(|image| image.files().next());
    let bytes = file.and_then(|(_, node)| node.bytes(0, 8).try_into().ok());
    bytes.map(u64::from_le_bytes).ok_or_else(|| format!("{} has no counter", snapshot.name))
}

impl Sim {
    fn is_at_stage(&self, stage: &str) -> bool {
        let leader = self.leader_of(1).and_then(|at| self.servers[at].process.as_ref());
        leader.is_some_and(|process| process.core.snapshot_stages().contains(&stage))
    }

    /// Crashes the leader of shard 0, or with 1 that of the volumes, when a group has reached a stage.
    fn crash_leader_at(&mut self, stage: &str, shard: usize) -> Result<(), String> {
        let missed = |sim: &Self| (!sim.is_at_stage(stage)).then(|| format!("no group was {stage}"));
        self.advance_while(Duration::from_secs(10), GLANCE, missed)?;
        // The stage's messages may be on their way, or have arrived.
        let delay = Duration::from_micros(self.prng.below(2) * self.prng.below(1_000));
        self.advance(delay)?;
        let leader = self.leader_of(shard).ok_or("no leader")?;
        self.crash_for(self.servers[leader].actor, Loss::Power, Duration::from_secs(1));
        Ok(())
    }

    fn take_groups(&mut self, is_one_family: bool) -> Result<(), String> {
        mount(self, 0)?;
        let job = Rc::new(Job::default());
        let own = job.clone();
        self.spawn(async move |hands| own.count(hands, is_one_family).await);
        let crashes = STAGES.into_iter().flat_map(|stage| [Some((stage, 0)), Some((stage, 1))]);
        for crash in [None].into_iter().chain(crashes) {
            // The writers go on after each group.
            let goal = job.written.get() + 10;
            self.until_gone(|_| (job.written.get() < goal).then(|| "the job is stuck".into()))?;
            let own = job.clone();
            self.spawn(async move |hands| own.take_group(hands).await);
            if let Some((stage, shard)) = crash {
                self.crash_leader_at(stage, shard)?;
            }
            self.await_tasks(1)?;
            // The crashed server returns before the next one goes.
            self.advance(Duration::from_secs(2))?;
        }
        job.is_over.set(true);
        self.await_operator()
    }
}

/// Runs the scenario, followed by the audit and all checks.
///
/// # Errors
/// [`Failure`]: a group has failed or is not one instant, or a check has failed.
pub fn run_group_snapshots(seed: u64, bug: Option<InjectedBug>) -> Result<Outcome, Failure> {
    let is_one_family = seed % GROUP_LAYOUTS >= 2;
    if seed.is_multiple_of(2) {
        return run_told_in_shard_2(seed, bug, OVER_BY, |sim| sim.take_groups(is_one_family));
    }
    run_told_with(seed, bug, OVER_BY, |sim| {
        sim.hire_operator();
        sim.take_groups(is_one_family)
    })
}
