//! The operator's commands on volumes and snapshots. They run one at a time, because they share one mount.

use super::moves::move_volume;
use super::pools::NAMES;
use super::{await_pool, draw_repertoire, is_hostile};
use crate::run::rates::{draw_rates, limit};
use crate::snapshots::album::{Content, Member};
use crate::snapshots::hands::{Hands, unexpected};
use crate::snapshots::plan::{delete, pick};
use holdfast_types::pool::DEFAULT_POOL;
use holdfast_types::{ShardId, VolumeId};
use holdfast_wire::deletion::RETENTION_SECONDS_DEFAULT;
use holdfast_wire::metadata::{MetadataError, Request, Response, create_volume};
use holdfast_wire::moves::Destination;
use holdfast_wire::open::{OpenPolicy, OpenRule};
use holdfast_wire::pools::Placement;
use holdfast_wire::repositories::{PlaceId, RepositoryUse};
use holdfast_wire::schedule::Schedule;
use holdfast_wire::scheduler::{Outcome, ScheduleAnswer, ScheduleRequest, Target, Task};
use holdfast_wire::snapshot::SnapshotRequest;
use holdfast_wire::volume::{Labels, Limits, VolumeFacts};

/// Beyond this many members, the next command is a deletion.
const MEMBERS_MAX: usize = 10;

#[derive(Clone, Copy, Debug)]
enum Command {
    Create,
    Change,
    Read,
    Snapshot,
    SnapshotGroup,
    Clone,
    RollBack,
    Move,
    Measure,
    /// Deletes a snapshot, or deletes and purges a volume.
    Remove,
    Delete,
    Undelete,
    SetRetention,
    Limit,
    SetOpenPolicy,
    Schedule,
    /// Does the scheduler's work once.
    RunSchedules,
}

impl Command {
    const ALL: &[Self] = {
        use Command::*;
        &[
            Create,
            Change,
            Read,
            Snapshot,
            SnapshotGroup,
            Clone,
            RollBack,
            Move,
            Measure,
            Remove,
            Delete,
            Undelete,
            SetRetention,
            Limit,
            SetOpenPolicy,
            Schedule,
            RunSchedules,
        ]
    };
}

/// What the operator remembers between its commands.
struct Keeper {
    hands: Hands,
    /// The pools and numbers of replicas that its volumes have.
    placements: Vec<Placement>,
    /// The volumes that it can undelete.
    deleted: Vec<Member>,
    /// The retention has been short, so any of those may be purged.
    may_expire: bool,
}

/// Gives commands for as long as the faults go on. Then undeletes what it can.
pub(crate) async fn manage(mut hands: Hands) -> Result<(), String> {
    let mut commands = draw_repertoire(&mut hands.prng, Command::ALL);
    commands.extend([Command::Create, Command::Change, Command::Change]);
    let mut replicas = vec![None];
    replicas.extend([1, 2, 4].into_iter().filter(|_| hands.prng.chance(1, 3)).map(Some));
    let placements = placements(&hands, &replicas);
    await_pool(&mut hands).await;
    let mut keeper = Keeper { hands, placements, deleted: Vec::new(), may_expire: false };
    while is_hostile(&keeper.hands).await {
        let is_crowded = keeper.hands.album().members.len() > MEMBERS_MAX;
        let command = if is_crowded { Command::Remove } else { *keeper.hands.prng.pick(&commands) };
        keeper.give(command).await.map_err(|reason| format!("{command:?}: {reason}"))?;
        keeper.hands.sleep(1, 400).await;
    }
    while !keeper.deleted.is_empty() {
        keeper.undelete().await?;
    }
    Ok(())
}

/// Each of these numbers of replicas in each pool, and one replica in the pool that has few disks.
fn placements(hands: &Hands, replicas: &[Option<u32>]) -> Vec<Placement> {
    let has_pools = hands.album().has_pools;
    let within = |pool: &Option<&str>, replicas| Placement { pool: pool.map(str::to_owned), replicas };
    let pools = if has_pools { &NAMES[..2] } else { &NAMES[..1] };
    let all = pools.iter().flat_map(|pool| replicas.iter().map(move |replicas| within(pool, *replicas)));
    all.chain(has_pools.then(|| within(&NAMES[2], Some(1)))).collect()
}

/// Takes a schedule through its life, which random commands rarely complete.
pub(crate) async fn use_schedule(mut hands: Hands) -> Result<(), String> {
    let volume = create(&mut hands, &Placement::default()).await?.ok_or("no volume was created")?;
    schedule(&mut hands, &volume).await?;
    let (name, target) = (String::from("default"), Target { url: "/backups".into(), ..Target::default() });
    let places = vec![PlaceId([1; 16])];
    let used = RepositoryUse {
        places: places.clone(),
        repository: "id".into(),
        is_encrypted: true,
        target: Some((name.clone(), target.clone())),
        extensions: Default::default(),
    };
    for request in [
        ScheduleRequest::DefineTarget { name: name.clone(), target: target.clone(), terms: Default::default() },
        ScheduleRequest::UseRepository(used),
        ScheduleRequest::Place(places),
        ScheduleRequest::TargetStates,
        ScheduleRequest::SetTargetTask { name: name.clone(), task: Task::Verification, rules: None },
        ScheduleRequest::SetRepository { name, target, repository: None },
        ScheduleRequest::TargetTasks,
        ScheduleRequest::Repositories,
    ] {
        ask_schedules(&mut hands, request).await?;
    }
    hands.sleep(3_000, 3_000).await;
    run_schedules(&mut hands).await?;
    delete(&mut hands, volume).await?;
    hands.sleep(2_000, 2_000).await;
    run_schedules(&mut hands).await
}

/// Gives a few commands whose effects a metadata restore undoes, or reports.
pub(super) async fn work_after_backup(hands: Hands) -> Result<Hands, String> {
    use Command::*;
    let placements = placements(&hands, &[None, Some(2)]);
    let mut keeper = Keeper { placements, hands, deleted: Vec::new(), may_expire: false };
    for _ in 0..keeper.hands.prng.between(2, 12) {
        let command =
            *keeper.hands.prng.pick(&[Create, Change, Change, Snapshot, Clone, Move, Move, Remove, Remove, Schedule]);
        keeper.give(command).await.map_err(|reason| format!("{command:?}: {reason}"))?;
    }
    Ok(keeper.hands)
}

/// Creates an empty volume. Returns `None` if its pool is unknown, or has too few nodes for its replicas.
pub(crate) async fn create(hands: &mut Hands, placement: &Placement) -> Result<Option<Member>, String> {
    let name = hands.draw_name();
    let request = create_volume(name.clone(), Default::default(), Default::default(), Labels::new(), placement);
    let id = match hands.ask(ShardId::CLUSTER, request).await {
        Ok(Response::Volume(record)) => record.id,
        // An earlier attempt has succeeded.
        Err(MetadataError::VolumeExists { .. }) => hands.describe(&name).await?.record.id,
        Err(MetadataError::Invalid { .. }) if *placement != Placement::default() => return Ok(None),
        other => return Err(unexpected(other)),
    };
    let member = Member { id, name, source: None, content: Content::default() };
    hands.album().add(member.clone());
    Ok(Some(member))
}

impl Keeper {
    async fn give(&mut self, command: Command) -> Result<(), String> {
        let hands = &mut self.hands;
        let (any, volume) = (pick(hands, |_| true), pick(hands, |member| member.source.is_none()));
        let snapshot = pick(hands, |member| member.source.is_some());
        match (command, any, volume, snapshot) {
            (Command::Create, ..) => {
                let placement = hands.prng.pick(&self.placements);
                if let Some(volume) = create(hands, placement).await? {
                    hands.album().families.push(volume.id);
                    hands.visit(&volume, 10).await?;
                }
            }
            (Command::Change, _, Some(volume), _) => {
                let changes = hands.prng.between(1, 20);
                hands.visit(&volume, changes).await?;
            }
            (Command::Read, Some(any), ..) => hands.visit(&any, 0).await?,
            (Command::Snapshot, _, Some(volume), _) => _ = take(hands, &volume).await?,
            (Command::SnapshotGroup, _, Some(volume), _) => take_group(hands, &volume).await?,
            (Command::Clone, _, _, Some(snapshot)) => _ = hands.clone_from(&snapshot).await?,
            (Command::RollBack, _, Some(volume), _) => {
                if let Some(snapshot) = pick(hands, |member| member.source == Some(volume.id)) {
                    hands.roll_back(&snapshot).await?;
                }
            }
            (Command::Move, _, Some(volume), _) => {
                let Placement { pool, replicas } = hands.prng.pick(&self.placements).clone();
                let placement = Placement { pool: pool.or(Some(DEFAULT_POOL.into())), replicas: replicas.or(Some(3)) };
                let shard = hands.prng.chance(1, 2).then(|| ShardId(hands.prng.between(1, 3) as u32));
                move_volume(hands, &volume, Destination { placement, shard }).await?;
            }
            (Command::Measure, _, Some(volume), _) => {
                let family = hands.describe(&volume.name).await?.record.family();
                hands.ask_snapshots(SnapshotRequest::Measure { family, age_ms_max: 0 }).await.map_err(unexpected)?;
            }
            (Command::Remove, Some(any), ..) => {
                hands.visit(&any, 0).await?;
                delete(hands, any).await?;
            }
            (Command::Delete, _, Some(volume), _) => self.delete(volume).await?,
            (Command::Undelete, ..) => self.undelete().await?,
            (Command::SetRetention, ..) => {
                let seconds = *hands.prng.pick(&[0, 3, RETENTION_SECONDS_DEFAULT]);
                self.may_expire |= seconds < RETENTION_SECONDS_DEFAULT;
                hands.command(Request::SetRetention { seconds }).await?;
            }
            (Command::Limit, _, Some(volume), _) => {
                let bytes = *hands.prng.pick(&[None, Some(100 << 10), Some(16 << 20)]);
                let limits = Limits { bytes, inodes: *hands.prng.pick(&[None, Some(3), Some(20)]) };
                hands.album().excuses.limited.insert(volume.id);
                let rates = draw_rates(&mut hands.prng);
                let facts = hands.describe(&volume.name).await?;
                hands.command(limit(facts, rates)).await?;
                hands.command(Request::LimitVolume { name: volume.name, limits }).await?;
            }
            (Command::SetOpenPolicy, _, Some(volume), _) => {
                let rule = *hands.prng.pick(&[OpenRule::Shared, OpenRule::SingleWriter, OpenRule::Exclusive]);
                hands.command(Request::SetOpenPolicy { name: volume.name, open: OpenPolicy { rule, wait: 0 } }).await?;
            }
            (Command::Schedule, _, Some(volume), _) => schedule(hands, &volume).await?,
            (Command::RunSchedules, ..) => run_schedules(hands).await?,
            (_, None, ..) | (_, _, None, _) | (_, _, _, None) => {}
        }
        Ok(())
    }

    async fn delete(&mut self, volume: Member) -> Result<(), String> {
        let VolumeFacts { labels_version, .. } = self.hands.describe(&volume.name).await?;
        self.hands.album().members.remove(&volume.id);
        let request = Request::DeleteVolume { name: volume.name.clone(), seen: Some((volume.id, labels_version)) };
        match self.hands.ask(ShardId::CLUSTER, request).await {
            // An earlier attempt may have succeeded.
            Ok(Response::Done) | Err(MetadataError::NoVolume { .. }) => self.deleted.push(volume),
            other => return Err(unexpected(other)),
        }
        Ok(())
    }

    async fn undelete(&mut self) -> Result<(), String> {
        let Some(volume) = self.deleted.pop() else { return Ok(()) };
        let name = if self.hands.prng.chance(1, 2) { volume.name.clone() } else { self.hands.draw_name() };
        let request = Request::UndeleteVolume { volume: volume.id, name: name.clone() };
        match self.hands.ask(ShardId::CLUSTER, request).await {
            Ok(_) => self.hands.album().add(Member { name, ..volume }),
            // A late duplicate of the volume's creation has taken the name. The next attempt may draw another.
            Err(MetadataError::VolumeExists { .. }) if name == volume.name => self.deleted.push(volume),
            Err(MetadataError::Invalid { .. }) if self.may_expire => {}
            Err(error) => return Err(unexpected(error)),
        }
        Ok(())
    }
}

/// Takes a snapshot of an unmounted volume. Returns whether the service has.
async fn take(hands: &mut Hands, volume: &Member) -> Result<bool, String> {
    let snapshot = hands.take(volume.id, volume.content.clone()).await?;
    Ok(snapshot.map(|snapshot| hands.album().add(snapshot)).is_some())
}

/// Takes a group of up to three volumes in the shard of `first`.
async fn take_group(hands: &mut Hands, first: &Member) -> Result<(), String> {
    let mut volumes =
        hands.album().members_where(|member| member.source.is_none() && member.id.shard() == first.id.shard());
    hands.prng.shuffle(&mut volumes);
    volumes.truncate(3);
    let name = hands.draw_name();
    let members = hands.take_group(&volumes, name).await?;
    members.into_iter().flatten().for_each(|member| hands.album().add(member));
    Ok(())
}

pub(super) async fn ask_schedules(hands: &mut Hands, request: ScheduleRequest) -> Result<Response, String> {
    hands.command(Request::Schedule(Box::new(request))).await
}

/// Sets or removes a volume's schedule.
async fn schedule(hands: &mut Hands, volume: &Member) -> Result<(), String> {
    let target = Some(Target { url: "/backups".into(), ..Target::default() });
    ask_schedules(hands, ScheduleRequest::SetTarget { name: "default".into(), target }).await?;
    let [snapshots, backups] = [(); 2].map(|()| *hands.prng.pick(&[None, Some("2s=2"), Some("hourly=1")]));
    let VolumeFacts { labels_version: version, mut labels, .. } = hands.describe(&volume.name).await?;
    Schedule::parse(snapshots, backups, None)?.write(&mut labels);
    hands.command(Request::LabelVolume { volume: volume.id, version, labels }).await?;
    ask_schedules(hands, ScheduleRequest::Targets).await?;
    ask_schedules(hands, ScheduleRequest::List { after: VolumeId(0) }).await.map(drop)
}

/// Sends a request of the scheduler. Returns `None` if this term has no scheduler yet.
pub(super) async fn ask_as_scheduler(hands: &mut Hands, request: ScheduleRequest) -> Result<Option<Response>, String> {
    match hands.ask(ShardId::CLUSTER, Request::Schedule(Box::new(request))).await {
        Ok(response) => Ok(Some(response)),
        Err(MetadataError::Denied { .. }) => Ok(None),
        Err(error) => Err(unexpected(error)),
    }
}

/// Takes the snapshots that are due. The simulator has no repository, so every backup fails.
async fn run_schedules(hands: &mut Hands) -> Result<(), String> {
    let (jobs, purged) = (ScheduleRequest::Jobs, ScheduleRequest::Purged);
    let (jobs, purged) = match (ask_as_scheduler(hands, jobs).await?, ask_as_scheduler(hands, purged).await?) {
        (
            Some(Response::Schedules(ScheduleAnswer::Jobs(jobs))),
            Some(Response::Schedules(ScheduleAnswer::Purged(purged))),
        ) => (jobs, purged),
        (None, _) | (_, None) => return Ok(()),
        answers => return Err(unexpected(answers)),
    };
    for job in jobs {
        let volume = hands.album().members.get(&job.volume).cloned();
        let outcome = match volume.filter(|_| job.task == Task::Snapshot) {
            Some(volume) if take(hands, &volume).await? => Outcome::Done,
            Some(_) | None => Outcome::Failed("it has no result".into()),
        };
        let (volume, task, number) = (job.volume, job.task, job.run.number);
        ask_as_scheduler(hands, ScheduleRequest::Finish { volume, task, number, outcome }).await?;
    }
    for volume in purged {
        ask_as_scheduler(hands, ScheduleRequest::Forget { volume }).await?;
    }
    Ok(())
}
