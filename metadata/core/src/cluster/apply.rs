//! Loads shard 0's state, and routes each command to the module that applies it.

use super::credentials::Credentials;
use super::deleted::DeletedVolumes;
use super::events::EventList;
use super::groups::sets;
use super::parameters::{NewSession, NewVolume};
use super::schedules::Schedules;
use super::servers::shard_table::Shards;
use super::snapshots::families::Families;
use super::volumes::losses;
use super::{Cluster, hosts, moves, snapshots, timeline};
use crate::command::{ClusterCommand, Command, ShardCommand};
use crate::error::{Applied, Fail, ensure};
use crate::machine::{Context, Machine, Output};
use crate::revisions::Revision;
use crate::tables::cluster as rows;
use crate::tables::level::ensure_known;
use crate::tables::number_at;
use crate::txn::{Txn, decode};
use holdfast_store::{Batch, KeyRange, View as TableView};
use holdfast_types::{GroupId, NodeId, ServerId, SessionId, ShardId, Term};
use holdfast_wire::metadata::{MetadataError, Response};

impl Machine for Cluster {
    fn load(view: &dyn TableView) -> Applied<Self> {
        let mut machine = Self { events: EventList::load(view)?, ..Self::default() };
        machine.deleted = DeletedVolumes::load(view)?;
        machine.families = Families::load(view)?;
        machine.schedules = Schedules::load(view)?;
        machine.ceilings = super::ceilings::ceiling_table::Ceilings::load(view)?;
        machine.hosts = super::hosts::host_table::Hosts::load(view)?;
        machine.keys = super::hosts::key_table::Keys::load(view)?;
        machine.shards = Shards::load(view)?;
        machine.moves = super::moves::move_table::Moves::load(view)?;
        machine.unmarked = super::volumes::loss_table::Unmarked::load(view)?;
        machine.breaks = super::volumes::loss_table::load_breaks(view)?;
        machine.sealing = super::encryption::load(view)?;
        machine.timeline = timeline::timeline_table::Timeline::load(view)?;
        let pairs = |table: u8| view.range(KeyRange::prefix(vec![table]));
        if let Some(bytes) = view.get(&rows::settings())? {
            machine.settings = decode(&rows::settings(), &bytes)?;
            ensure_known(machine.level())?;
        }
        if let Some(bytes) = view.get(&rows::pool_names())? {
            machine.pool_names = decode(&rows::pool_names(), &bytes)?;
        }
        for pair in pairs(rows::NODE) {
            let (key, value) = pair?;
            machine.nodes.insert(NodeId(number_at(&key, 0)), decode(&key, &value)?);
        }
        for pair in pairs(rows::GROUP) {
            let (key, value) = pair?;
            machine.groups.put(GroupId(number_at(&key, 0) as u32), decode(&key, &value)?);
        }
        for pair in pairs(rows::LAST_WRITABLE) {
            let (key, value) = pair?;
            machine.last_writable.insert(GroupId(number_at(&key, 0) as u32), decode(&key, &value)?);
        }
        for pair in pairs(rows::LIVE) {
            let (key, value) = pair?;
            machine.live.insert(SessionId(number_at(&key, 0)), decode(&key, &value)?);
        }
        machine.credentials = Credentials::load(view, |session| machine.live.contains_key(&session))?;
        for pair in pairs(rows::VOLUME) {
            let (key, value) = pair?;
            machine.volumes.put(decode(&key, &value)?);
        }
        for pair in pairs(rows::SERVER) {
            let (key, value) = pair?;
            machine.servers.insert(ServerId(number_at(&key, 0)), decode(&key, &value)?);
        }
        ensure!(
            sets::are_whole(machine.groups.iter().map(|(id, _)| id), machine.settings.groups),
            "groups are missing"
        );
        Ok(machine)
    }

    fn apply(&mut self, txn: &mut Txn<'_>, context: &mut Context<'_>, command: &Command) -> Applied<Output> {
        let Command::Cluster(command) = command else {
            return Err(Fail::Broken("the log of shard 0 holds a command for shard 1".into()));
        };
        let response = self.apply_command(txn, context, command)?;
        if command.may_purge() {
            snapshots::follow_purges(self, txn, context);
        }
        Ok(Output::done(context.index, response))
    }

    fn follow(&mut self, _batch: &Batch) -> Applied<()> {
        // `apply` updates the in-memory state together with the rows, after all its checks.
        Ok(())
    }
}

impl Cluster {
    /// Applies a command, or one that is part of another.
    pub(super) fn apply_command(
        &mut self,
        txn: &mut Txn<'_>,
        context: &mut Context<'_>,
        command: &ClusterCommand,
    ) -> Applied<Response> {
        self.apply_in(txn, context, command, ShardId::VOLUMES)
    }

    /// Applies a command. If it creates a family, that goes into `shard`.
    fn apply_in(
        &mut self,
        txn: &mut Txn<'_>,
        context: &mut Context<'_>,
        command: &ClusterCommand,
        shard: ShardId,
    ) -> Applied<Response> {
        Ok(match command {
            ClusterCommand::OpenSession { volume, client, read_only, nonce } => {
                let new = NewSession { volume, client, read_only: *read_only, nonce: *nonce };
                self.open_session(txn, context, new)?
            }
            ClusterCommand::Fence { sessions } => self.fence(txn, context, sessions),
            ClusterCommand::Update { nodes, views } => self.update(txn, context, nodes, views)?,
            ClusterCommand::Rehome { moves } => self.rehome(txn, context, moves),
            ClusterCommand::PlaceStorage { node, place } => self.place_storage(txn, *node, *place)?,
            ClusterCommand::Form { replicas, feature_level, views, volume } => {
                self.form(txn, context, *replicas, *feature_level, views, volume)?
            }
            ClusterCommand::RaiseLevel { to, checked } => self.raise_level(txn, context, *to, *checked as usize)?,
            ClusterCommand::Record { events } => {
                self.events.record(txn, events);
                Response::Done
            }
            ClusterCommand::Snapshot(command) => snapshots::apply(self, txn, context, command)?,
            ClusterCommand::Access(command) => self.apply_access(txn, context, command, shard)?,
            ClusterCommand::Schedule(command) => self.apply_schedule(txn, context, command)?,
            ClusterCommand::Move(command) => moves::apply(self, txn, context, command)?,
            ClusterCommand::Loss(command) => losses::apply(self, txn, context, command)?,
            ClusterCommand::RecordEncryption(wanted) => super::encryption::record(self, txn, context, wanted),
            ClusterCommand::Hosts(command) => hosts::apply(self, txn, context, command)?,
            ClusterCommand::Timeline(command) => timeline::apply(self, txn, context, command),
            ClusterCommand::Found { servers } => {
                self.found(txn, context, servers);
                Response::Done
            }
            ClusterCommand::Incarnations { incarnations } => {
                self.learn_incarnations(txn, incarnations);
                Response::Done
            }
            ClusterCommand::AddServer { server, address, replaces } => {
                let shard = replaces.map_or(ShardId::VOLUMES, |old| self.shard_of(old));
                self.add_server(txn, context, (*server, address), shard, *replaces)?
            }
            ClusterCommand::RemoveServer { server } => self.remove_server(txn, context, *server)?,
            ClusterCommand::ServerSettled { server } => {
                self.server_settled(txn, context, *server);
                Response::Done
            }
            ClusterCommand::ServiceLeads { term } => self.service_leads(txn, context, ShardId::VOLUMES, *term),
            ClusterCommand::Shards(command) => self.apply_shards(txn, context, command)?,
            ClusterCommand::CreateVolume { name, limits, open, labels } => {
                self.create_volume(txn, NewVolume { name, limits: *limits, open: *open, labels }, self.formed(), shard)?
            }
            ClusterCommand::Sets(command) => sets::apply(self, txn, context, command, shard)?,
            ClusterCommand::SetOpenPolicy { name, open } => self.set_open_policy(txn, name, *open)?,
            ClusterCommand::LabelVolume { volume, version, labels } => {
                snapshots::browsers::while_relabelling(self, txn, context, *volume, |cluster, txn| {
                    cluster.label_volume(txn, *volume, *version, labels)
                })?
            }
            ClusterCommand::LimitVolume { name, limits } => self.limit_volume(txn, name, *limits)?,
            ClusterCommand::DeleteVolume { name, seen } => self.delete_volume(txn, context, name, *seen, None)?,
            ClusterCommand::RetainVolume { name, seen, clock_ms } => {
                self.delete_volume(txn, context, name, *seen, Some(*clock_ms))?
            }
            ClusterCommand::UndeleteVolume { volume, name } => self.undelete_volume(txn, *volume, name)?,
            ClusterCommand::PurgeVolume { volume } => self.purge_volume(txn, *volume)?,
            ClusterCommand::PurgeVolumes { volumes } => self.purge_volumes(txn, volumes)?,
            ClusterCommand::SetRetention { seconds } => {
                self.deleted.set_retention(txn, *seconds)?;
                Response::Done
            }
            ClusterCommand::AdvanceRetention { clock_ms } => {
                self.deleted.advance(txn, *clock_ms);
                Response::Done
            }
            ClusterCommand::VolumeGone { volume } => {
                self.volumes.remove(volume);
                txn.remove(rows::volume(*volume));
                self.credentials.forget_volume(txn, *volume);
                self.ceilings.forget_volume(txn, *volume);
                Response::Done
            }
            ClusterCommand::RecordAudit { volume, found } => {
                self.record_audit(txn, *volume, *found);
                Response::Done
            }
        })
    }

    fn apply_shards(
        &mut self,
        txn: &mut Txn<'_>,
        context: &mut Context<'_>,
        command: &ShardCommand,
    ) -> Applied<Response> {
        match command {
            ShardCommand::AddServer(new) => self.add_to_shard(txn, context, new),
            ShardCommand::Leads { shard, term } => Ok(self.service_leads(txn, context, *shard, *term)),
            ShardCommand::Abandon { shard } => {
                self.abandon_shard(txn, context, *shard)?;
                // No server is left to finish these purges.
                let purged = self.volumes.deleting().map(|row| row.record.id).filter(|id| id.shard() == *shard);
                for volume in purged.collect::<Vec<_>>() {
                    self.apply_command(txn, context, &ClusterCommand::VolumeGone { volume })?;
                }
                Ok(Response::Done)
            }
            ShardCommand::Place { shard, .. }
                if Revision::AbandonedShards.holds_at(self.level()) && self.voters_of(*shard).is_empty() =>
            {
                let reason = format!("metadata shard {} has just been abandoned; try again", shard.0);
                Err(Fail::Refused(MetadataError::Unavailable { reason }))
            }
            ShardCommand::Place { shard, create } => {
                ensure!(
                    self.has_shard(*shard) && create.creates_family(),
                    "a volume cannot be placed in {shard} by {create:?}"
                );
                self.apply_in(txn, context, create, *shard)
            }
        }
    }

    fn service_leads(&mut self, txn: &mut Txn<'_>, context: &Context<'_>, shard: ShardId, term: Term) -> Response {
        if self.has_shard(shard) {
            self.raise_service_term(txn, context, shard, term);
        }
        Response::Done
    }
}
