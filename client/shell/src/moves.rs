//! Begins, renews and ends the moves of volumes.

use crate::cluster::{Cluster, RequestError};
use crate::snapshots::nonce;
use holdfast_types::VolumeId;
use holdfast_wire::metadata::{Request, Response};
use holdfast_wire::moves::{Activity, Destination, Generations, MOVER_INSTANCE, Move, MoveChange, MoveRequest};
use holdfast_wire::reply::Reply;
use holdfast_wire::volume::{VolumeFacts, VolumeRecord};
use std::time::Duration;
use tokio::task::JoinSet;

/// The most generations that are raised at once.
const RAISES: usize = 32;

/// A cluster's moves. Every method fails with [`RequestError`].
#[derive(Clone, Copy)]
pub struct Moves<'a> {
    cluster: &'a Cluster,
    timeout: Duration,
}

impl<'a> Moves<'a> {
    /// `timeout` is how long each request waits for a leader.
    pub fn of(cluster: &'a Cluster, timeout: Duration) -> Self {
        Self { cluster, timeout }
    }

    /// A volume's move, if it has one.
    pub async fn find(self, volume: VolumeId) -> Result<Option<Move>, RequestError> {
        let all: Vec<Move> = self.ask(MoveRequest::List).await?;
        Ok(all.into_iter().find(|one| one.volume.id == volume))
    }

    /// Begins a move, or the next attempt of one. `None` if the volume is at its destination.
    pub async fn begin(self, facts: &VolumeFacts, destination: &Destination) -> Result<Option<Move>, RequestError> {
        let volume = facts.record.id;
        let nonce = nonce();
        let mut labels_version = facts.labels_version;
        loop {
            let destination = destination.clone();
            match self.ask(MoveRequest::Begin { volume, labels_version, destination, nonce }).await? {
                Response::Moves(mut begun) => return Ok(begun.pop()),
                changed => labels_version = VolumeFacts::of(changed)?.labels_version,
            }
        }
    }

    /// Says what the mover of this attempt is doing.
    pub async fn renew(self, own: &Move, activity: Activity) -> Result<(), RequestError> {
        self.change(own, MoveChange::Renew { attempt: own.attempt, activity }).await.map(drop)
    }

    /// Gives the copy the volume's place, once it refuses the same former instances. It must have had the contents
    /// of the snapshot `holds` when `own` was read. `None` if the volume is mounted, or has changed since that snapshot
    /// or since `facts` were read.
    pub async fn switch(
        self,
        own: &Move,
        facts: &VolumeFacts,
        holds: VolumeId,
    ) -> Result<Option<VolumeRecord>, RequestError> {
        self.carry_generations(own).await?;
        let labels_version = facts.labels_version;
        let Move { attempt, last_writer, .. } = *own;
        match self
            .change(own, MoveChange::Switch { attempt, copy: own.copy.id, holds, last_writer, labels_version })
            .await?
        {
            Response::Volume(record) => Ok(Some(record)),
            Response::Moves(_) => Ok(None),
            other => Err(other.unexpected().into()),
        }
    }

    /// Ends a move, and purges its copy.
    pub async fn cancel(self, moving: &Move) -> Result<(), RequestError> {
        self.change(moving, MoveChange::Cancel { copy: moving.copy.id }).await.map(drop)
    }

    async fn carry_generations(self, own: &Move) -> Result<(), RequestError> {
        let mut all: Generations = self.ask(MoveRequest::Generations { volume: own.volume.id }).await?;
        all.retain(|(instance, _)| instance != MOVER_INSTANCE);
        let volume = own.copy.id;
        for some in all.chunks(RAISES) {
            let mut raises = JoinSet::new();
            for (instance, generation) in some.iter().cloned() {
                let cluster = self.cluster.clone();
                let timeout = self.timeout;
                let request = Request::RaiseGeneration { volume, instance, generation };
                raises.spawn(async move { cluster.request(request, timeout).await });
            }
            raises.join_all().await.into_iter().try_for_each(|raised| raised.map(drop))?;
        }
        Ok(())
    }

    async fn change(self, moving: &Move, change: MoveChange) -> Result<Response, RequestError> {
        self.ask(MoveRequest::Change { volume: moving.volume.id, change }).await
    }

    async fn ask<R: Reply>(self, request: MoveRequest) -> Result<R, RequestError> {
        self.cluster.ask(Request::Move(Box::new(request)), self.timeout).await
    }
}
