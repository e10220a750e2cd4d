//! What shard 0's leader does for schedules: it appoints the scheduler, opens runs, and records their outcomes.
//!
//! Invariant: the scheduler's credential belongs to one term. Replacing it fences the previous scheduler's sessions and
//! refuses its requests, so two schedulers never work at once.

use super::runs::Now;
use super::{runs, standbys};
use crate::api::ticks;
use crate::cluster::attempts::standby_rules;
use crate::cluster::context::ClusterContext;
use crate::cluster::credentials::uptime::Uptime;
use crate::cluster::{Cluster, snapshots};
use crate::command::ScheduleCommand;
use crate::error::{Applied, Fail};
use crate::machine::Context;
use crate::replica::Replica;
use crate::tables::cluster::VolumeEntryRow;
use crate::tables::schedule::{ProgressRow, TargetTaskRow};
use crate::txn::Txn;
use holdfast_types::VolumeId;
use holdfast_types::checksum::crc32;
use holdfast_wire::codec;
use holdfast_wire::credential::{CredentialId, CredentialState};
use holdfast_wire::metadata::{MetadataError, Response};
use holdfast_wire::rival::{FORK_LABEL, NEWER_LABEL, Rival};
use holdfast_wire::schedule::{Rules, Schedule, TARGET_LABEL};
use holdfast_wire::scheduler::{
    BACKUPS_PER_TARGET, CREDENTIAL, Job, ScheduleAnswer, ScheduleRequest, StandbyStatus, Task, TaskStatus,
};
use holdfast_wire::standby::Standby;
use std::collections::BTreeMap;
use std::time::Duration;

/// The time between two looks. Each reads every volume, so it grows by as much again for each `VOLUMES_PER_LOOK`.
const LOOK_TICKS: u64 = ticks(Duration::from_millis(200));
const VOLUMES_PER_LOOK: usize = 500;
/// The most rows in one command, and the most volumes in one answer. Each has up to 3 KiB.
const BATCH_MAX: usize = 256;

/// A task that a volume's labels ask for, or one of a target.
struct Wanted<'a> {
    id: VolumeId,
    /// The volume's, or empty.
    name: &'a str,
    task: Task,
    rules: Rules,
    target: Option<String>,
    /// What else a run depends on.
    source: &'a str,
}

impl Wanted<'_> {
    fn key(&self) -> (VolumeId, Task) {
        (self.id, self.task)
    }

    /// Everything whose change calls for a run at once.
    fn setting(&self, machine: &Cluster) -> String {
        format!("{}{}", self.rules, self.destination(machine).unwrap_or_default())
    }

    /// The end of its setting, if its target is defined.
    fn destination(&self, machine: &Cluster) -> Option<String> {
        let target = machine.schedules.targets().get(self.target.as_ref()?)?;
        Some(format!(" {:08x}{}", crc32(&codec::encode(target)), self.source))
    }

    /// Whether the last success of a progress says anything about this task. One with another target does not.
    fn owns_success(&self, machine: &Cluster, row: &ProgressRow) -> bool {
        let is_same = |(setting, destination): (&String, String)| setting.ends_with(&destination);
        self.target.is_none() || row.setting.as_ref().zip(self.destination(machine)).is_some_and(is_same)
    }
}

/// The tasks in the schedule of a volume in use. That of a standby waits for its promotion.
fn tasks<'a>(machine: &Cluster, entry: &'a VolumeEntryRow) -> impl Iterator<Item = Wanted<'a>> + use<'a> {
    let is_active = !entry.deleting && !machine.schedules.standbys().contains_key(&entry.record.id);
    let Schedule { snapshots, backups } = Schedule::of(&entry.labels).ok().filter(|_| is_active).unwrap_or_default();
    let id = entry.record.id;
    let name = entry.record.name.as_str();
    let snapshots = snapshots.map(|rules| Wanted { id, name, task: Task::Snapshot, rules, target: None, source: "" });
    snapshots.into_iter().chain(backups.map(|(rules, target)| Wanted {
        id,
        name,
        task: Task::Backup,
        rules,
        target: Some(target),
        source: "",
    }))
}

fn of_target(row: &TargetTaskRow) -> Option<Wanted<'_>> {
    Some(Wanted {
        id: row.id,
        name: "",
        task: row.task,
        rules: row.rules.parse().ok()?,
        target: Some(row.target.clone()),
        source: "",
    })
}

/// The task of a standby, unless it is stopped or deleted.
fn follower(machine: &Cluster, id: VolumeId) -> Option<Wanted<'_>> {
    let following = &machine.schedules.standbys().get(&id).filter(|standby| !standby.is_stopped)?.following;
    Some(Wanted {
        id,
        name: &machine.volumes.get(&id)?.record.name,
        task: Task::Follow,
        rules: following.rules().ok()?,
        target: Some(following.target.clone()),
        source: &following.source,
    })
}

fn target_tasks(machine: &Cluster) -> impl Iterator<Item = Wanted<'_>> {
    machine.schedules.target_tasks().values().filter_map(of_target)
}

fn scheduled_tasks(machine: &Cluster) -> impl Iterator<Item = Wanted<'_>> {
    target_tasks(machine).chain(machine.volumes.values().flat_map(|entry| tasks(machine, entry)))
}

fn all_tasks(machine: &Cluster) -> impl Iterator<Item = Wanted<'_>> {
    scheduled_tasks(machine).chain(machine.schedules.standbys().keys().filter_map(|id| follower(machine, *id)))
}

fn task_of(machine: &Cluster, key: (VolumeId, Task)) -> Option<Wanted<'_>> {
    let (volume, task) = key;
    if task.is_targets() {
        return of_target(machine.schedules.target_tasks().get(&volume)?);
    }
    if task == Task::Follow {
        return follower(machine, volume);
    }
    tasks(machine, machine.volumes.get(&volume)?).find(|wanted| wanted.key() == key)
}

fn is_purged(machine: &Cluster, volume: VolumeId) -> bool {
    machine.volumes.get(&volume).is_none_or(|row| row.deleting)
        && !machine.deleted.rows().contains_key(&volume)
        && !machine.schedules.target_tasks().contains_key(&volume)
}

/// The credential of this term's scheduler.
pub(crate) fn scheduler(replica: &Replica<Cluster>) -> Option<CredentialId> {
    let (id, row) = replica.machine.credentials.named(CREDENTIAL)?;
    (row.standing == CredentialState::Valid && row.nonce == u128::from(replica.term().0)).then_some(id)
}

/// The same, if it may have anything to do. A schedule that was cleared can still have a backup to clean up after.
pub(crate) fn busy_scheduler(replica: &Replica<Cluster>) -> Option<CredentialId> {
    scheduler(replica).filter(|_| !replica.machine.schedules.progress().is_empty())
}

/// Whether any task has begun to run. The leader then records the uptime.
pub(crate) fn has_tasks(machine: &Cluster) -> bool {
    machine.schedules.progress().values().any(|row| row.setting.is_some())
}

/// Whether [`look`] is due at this tick.
pub(crate) fn is_due(cx: &ClusterContext<'_>) -> bool {
    let machine = &cx.replica.machine;
    let period = LOOK_TICKS * (1 + machine.volumes.len() / VOLUMES_PER_LOOK) as u64;
    cx.clock.ticks().is_multiple_of(period)
}

/// The leader's next command, if there is one.
pub(crate) fn look(cx: &ClusterContext<'_>, uptime: &mut Uptime) -> Option<ScheduleCommand> {
    let machine = &cx.replica.machine;
    let uptime_ms = uptime.read(&machine.credentials, cx.clock.now());
    let now = Now { uptime_ms, wall: cx.clock.stamp() };
    let none = ProgressRow::default();
    let progress = machine.schedules.progress();
    if !progress.is_empty() && scheduler(cx.replica).is_none() {
        return Some(ScheduleCommand::Appoint);
    }
    let begun = all_tasks(machine).filter_map(|wanted| {
        let row = progress.get(&wanted.key()).unwrap_or(&none);
        let setting = wanted.setting(machine);
        let next = runs::step(row, Some((&wanted.rules, &setting)), now)?;
        let success = next.success.filter(|_| wanted.owns_success(machine, row));
        Some((wanted.key(), ProgressRow { success, ..next }))
    });
    let unwanted = progress.iter().filter(|(key, row)| row.setting.is_some() && task_of(machine, **key).is_none());
    let stopped = unwanted.filter_map(|(key, row)| Some((*key, runs::step(row, None, now)?)));
    let rows: Vec<_> = begun.chain(stopped).take(BATCH_MAX).collect();
    let is_unrecorded = has_tasks(machine) && uptime.is_unrecorded(&machine.credentials, cx.clock.now());
    (is_unrecorded || !rows.is_empty()).then_some(ScheduleCommand::Advance { uptime_ms, rows })
}

/// The command for a request that changes something. `None` for one that reads.
pub(crate) fn command(machine: &Cluster, request: &ScheduleRequest, uptime_ms: u64) -> Option<ScheduleCommand> {
    match request {
        ScheduleRequest::SetTarget { name, target } => {
            Some(ScheduleCommand::SetTarget { name: name.clone(), target: target.clone() })
        }
        ScheduleRequest::Finish { volume, task, number, outcome } => {
            let key = (*volume, *task);
            let known = machine.schedules.progress().get(&key).zip(task_of(machine, key));
            let next = known.and_then(|(row, wanted)| runs::finish(row, &wanted.rules, *number, outcome, uptime_ms));
            Some(ScheduleCommand::Advance { uptime_ms, rows: next.map(|row| (key, row)).into_iter().collect() })
        }
        ScheduleRequest::Forget { volume } => Some(ScheduleCommand::Forget { volume: *volume }),
        ScheduleRequest::SetRepository { name, target, repository } => Some(ScheduleCommand::SetRepository {
            name: name.clone(),
            target: target.clone(),
            repository: repository.clone(),
        }),
        ScheduleRequest::SetTargetTask { name, task, rules } => {
            Some(ScheduleCommand::SetTargetTask { name: name.clone(), task: *task, rules: rules.clone() })
        }
        ScheduleRequest::ChangeStandby { volume, change } => {
            Some(ScheduleCommand::ChangeStandby { volume: *volume, change: change.clone() })
        }
        ScheduleRequest::DefineTarget { name, target, terms } => {
            Some(ScheduleCommand::DefineTarget { name: name.clone(), target: target.clone(), terms: terms.clone() })
        }
        ScheduleRequest::UseRepository(used) => Some(ScheduleCommand::UseRepository(used.clone())),
        ScheduleRequest::List { .. }
        | ScheduleRequest::TargetStates
        | ScheduleRequest::Place(_)
        | ScheduleRequest::Standbys { .. }
        | ScheduleRequest::TargetTasks
        | ScheduleRequest::Targets
        | ScheduleRequest::Jobs
        | ScheduleRequest::Purged
        | ScheduleRequest::Repositories => None,
    }
}

/// The answer to a request that reads.
pub(crate) fn answer(machine: &Cluster, request: &ScheduleRequest, now: Now) -> Response {
    Response::Schedules(match request {
        ScheduleRequest::List { after } => {
            let later =
                machine.volumes.range(*after..).filter(|(id, row)| *id > after && tasks(machine, row).next().is_some());
            ScheduleAnswer::Tasks(statuses(
                machine,
                later.take(BATCH_MAX).flat_map(|(_, row)| tasks(machine, row)),
                now,
            ))
        }
        ScheduleRequest::TargetTasks => ScheduleAnswer::Tasks(statuses(machine, target_tasks(machine), now)),
        ScheduleRequest::Targets => ScheduleAnswer::Targets(machine.schedules.targets().clone()),
        ScheduleRequest::Jobs => {
            ScheduleAnswer::Jobs(Task::ALL.into_iter().flat_map(|task| jobs(machine, task)).collect())
        }
        ScheduleRequest::Purged => {
            let volumes = machine.schedules.progress().keys().map(|(volume, _)| *volume);
            let mut purged: Vec<VolumeId> = volumes.filter(|volume| is_purged(machine, *volume)).collect();
            purged.dedup();
            ScheduleAnswer::Purged(purged)
        }
        ScheduleRequest::Repositories => ScheduleAnswer::Repositories(machine.schedules.repositories().clone()),
        ScheduleRequest::Standbys { after } => {
            ScheduleAnswer::Standbys(standby_statuses(machine, *after, now).take(BATCH_MAX).collect())
        }
        ScheduleRequest::TargetStates => {
            let state = |name: &String| Some((name.clone(), machine.schedules.target_state(name)?));
            ScheduleAnswer::TargetStates(machine.schedules.targets().keys().filter_map(state).collect())
        }
        ScheduleRequest::Place(names) => ScheduleAnswer::Place(machine.schedules.place(names)),
        ScheduleRequest::SetTarget { .. }
        | ScheduleRequest::DefineTarget { .. }
        | ScheduleRequest::UseRepository(_)
        | ScheduleRequest::ChangeStandby { .. }
        | ScheduleRequest::SetRepository { .. }
        | ScheduleRequest::SetTargetTask { .. }
        | ScheduleRequest::Finish { .. }
        | ScheduleRequest::Forget { .. } => {
            unreachable!("these are commands")
        }
    })
}

/// The state of all tasks but those of standbys.
pub(crate) fn all_statuses(machine: &Cluster, now: Now) -> Vec<TaskStatus> {
    statuses(machine, scheduled_tasks(machine), now)
}

/// The state of the standbys after an id.
pub(crate) fn standby_statuses(machine: &Cluster, after: VolumeId, now: Now) -> impl Iterator<Item = StandbyStatus> {
    let status = move |(id, standby): (&VolumeId, &Standby)| {
        let taken = standby_rules::point_of(machine, standby).map(|(point, _)| point.taken);
        Some(StandbyStatus {
            volume: *id,
            name: snapshots::record(machine, *id)?.name,
            is_deleted: !machine.volumes.contains_key(id),
            standby: standby.clone(),
            has_point: taken.is_some(),
            lag_ms: runs::wall_ms_since(taken.unwrap_or(standby.since), now.wall),
            task: statuses(machine, follower(machine, *id).into_iter(), now).pop(),
        })
    };
    machine.schedules.standbys().range(after..).filter(move |(id, _)| **id > after).filter_map(status)
}

/// What the last look at a repository has noted for a volume.
pub(crate) fn rival(machine: &Cluster, entry: &VolumeEntryRow) -> Option<Rival> {
    let label = if machine.schedules.standbys().contains_key(&entry.record.id) { NEWER_LABEL } else { FORK_LABEL };
    Rival::of(&entry.labels, label)
}

fn statuses<'a>(machine: &Cluster, tasks: impl Iterator<Item = Wanted<'a>>, now: Now) -> Vec<TaskStatus> {
    let uptime_ms = now.uptime_ms;
    let none = ProgressRow { origin_ms: uptime_ms, ..ProgressRow::default() };
    let status = |wanted: Wanted<'_>| {
        let row = machine.schedules.progress().get(&wanted.key()).unwrap_or(&none);
        // The next look starts afresh with a changed setting.
        let current = if row.setting == Some(wanted.setting(machine)) { row } else { &none };
        TaskStatus {
            volume: wanted.id,
            name: wanted.name.into(),
            task: wanted.task,
            rules: wanted.rules.to_string(),
            last_success: row.success.filter(|_| wanted.owns_success(machine, row)).map(|(_, at)| at),
            age_ms: runs::age_ms(row, now),
            next_ms: runs::next_ms(current, &wanted.rules, now),
            overdue_ms: runs::overdue_ms(current, wanted.task, &wanted.rules, now),
            failures: current.failures,
            error: current.error.clone(),
            target: wanted.target,
        }
    };
    tasks.map(status).collect()
}

/// The oldest open runs of a task. Those that must wait for older ones to the same target come last.
fn jobs(machine: &Cluster, task: Task) -> Vec<Job> {
    let rows = machine.schedules.progress().iter().filter(|(key, _)| key.1 == task);
    let mut open: Vec<_> = rows.filter_map(|(key, row)| Some((*key, row, row.open?.0))).collect();
    open.sort_by_key(|(_, row, run)| row.origin_ms + run.offset_ms);
    let jobs = open.into_iter().filter_map(|(key, row, run)| {
        let wanted = task_of(machine, key).filter(|wanted| row.setting == Some(wanted.setting(machine)))?;
        let target = wanted.target.map(|name| (name.clone(), machine.schedules.targets().get(&name).cloned()));
        Some(Job { volume: key.0, name: wanted.name.into(), task, run, rules: wanted.rules.to_string(), target })
    });
    let mut queued: BTreeMap<String, usize> = BTreeMap::new();
    let (first, last): (Vec<Job>, Vec<Job>) = jobs.partition(|job| {
        let Some((target, _)) = &job.target else { return true };
        let count = queued.entry(target.clone()).or_default();
        *count += 1;
        *count <= BACKUPS_PER_TARGET
    });
    first.into_iter().chain(last).take(BATCH_MAX).collect()
}

impl Cluster {
    /// Applies a command about schedules.
    pub(crate) fn apply_schedule(
        &mut self,
        txn: &mut Txn<'_>,
        context: &mut Context<'_>,
        command: &ScheduleCommand,
    ) -> Applied<Response> {
        match command {
            ScheduleCommand::Appoint => {
                let previous = self.credentials.appoint_scheduler(txn, context);
                self.fence_retired(txn, context, previous.as_slice());
            }
            ScheduleCommand::Advance { uptime_ms, rows } => {
                self.credentials.set_uptime(txn, *uptime_ms);
                for ((volume, task), row) in rows {
                    self.schedules.advance(txn, *volume, *task, row);
                }
            }
            ScheduleCommand::Forget { volume } if is_purged(self, *volume) => self.schedules.forget(txn, *volume),
            ScheduleCommand::Forget { .. } => {}
            ScheduleCommand::SetRepository { name, target, repository } => {
                self.schedules.set_repository(txn, name, target, repository.as_deref());
            }
            ScheduleCommand::SetTargetTask { name, task, rules } => {
                self.schedules.set_target_task(txn, context.index, name, *task, rules.as_deref())?;
            }
            ScheduleCommand::ChangeStandby { volume, change } => {
                return standbys::apply(self, txn, context, *volume, change);
            }
            ScheduleCommand::UseRepository(used) => self.schedules.use_repository(txn, context.index, used),
            ScheduleCommand::DefineTarget { name, target, terms } => {
                self.schedules.define_target(txn, name, target, terms)?;
                // Without a repository, none of its earlier successes counts.
                if !self.schedules.repositories().contains_key(name) {
                    let own = all_tasks(self).filter(|wanted| wanted.target.as_ref() == Some(name));
                    for (volume, task) in own.map(|wanted| wanted.key()).collect::<Vec<_>>() {
                        self.schedules.restart(txn, volume, task);
                    }
                }
            }
            ScheduleCommand::SetTarget { name, target } => {
                let reads_it =
                    |wanted: &Wanted<'_>| wanted.task == Task::Follow && wanted.target.as_ref() == Some(name);
                if let Some(standby) = all_tasks(self).find(reads_it).filter(|_| target.is_none()) {
                    let reason =
                        format!("the standby {:?} follows this target; promote or delete it first", standby.name);
                    return Err(Fail::Refused(MetadataError::Invalid { reason }));
                }
                let names_it = |row: &&VolumeEntryRow| !row.deleting && row.labels.get(TARGET_LABEL) == Some(name);
                if let Some(user) = self.volumes.values().find(names_it).filter(|_| target.is_none()) {
                    let reason =
                        format!("volume {:?} is backed up to this target; change its schedule first", user.record.name);
                    return Err(Fail::Refused(MetadataError::Invalid { reason }));
                }
                self.schedules.set_target(txn, name, target.as_ref())?;
            }
        }
        Ok(Response::Done)
    }
}
