//! A client of the project's own crates, which sends any request with any certificate to servers 1.

use bytes::Bytes;
use holdfast_client::ClusterFile;
use holdfast_rpc::{Expect, Identity, Peer, PeerOptions, RpcError, Transport};
use holdfast_tests::Cluster;
use holdfast_types::{
    ChunkIndex, ChunkKey, Generation, GroupId, InodeId, MapVersion, Sequence, SessionId, ShardId, SnapshotNumber, Term,
    VolumeId,
};
use holdfast_wire::chunk::{ChunkAnswer, ChunkOp, ChunkRequest, Refusal, Tracking};
use holdfast_wire::codec;
use holdfast_wire::kind::Kind;
use holdfast_wire::map::{ClusterMap, MapUpdate};
use holdfast_wire::metadata::{Answer, ClientRecord, Envelope, MetadataError, Request, Response};
use holdfast_wire::volume::VolumeRecord;
use serde::{Serialize, de::DeserializeOwned};
use std::path::Path;
use std::time::Duration;
use tokio::runtime::Runtime;

const LIMIT: Duration = Duration::from_secs(60);

/// One connection to metadata server 1 and one to storage node 1. Both stay open.
pub struct Caller<'a> {
    runtime: &'a Runtime,
    pub metadata: Peer,
    pub storage: Peer,
    map: ClusterMap,
}

impl<'a> Caller<'a> {
    /// Connects with the certificate in a directory.
    pub fn new(runtime: &'a Runtime, cluster: &Cluster, files: &Path) -> Self {
        let _entered = runtime.enter();
        let identity =
            Identity::load(&files.join("cert.pem"), &files.join("key.pem"), &files.join("ca.pem")).expect("loaded");
        let peer = |transport, address: &str| {
            let address = address.parse().expect("an address");
            Peer::new(identity.clone(), transport, vec![address], Expect::Anyone, PeerOptions::default())
        };
        let metadata = peer(Transport::Quic, &ClusterFile::load(&cluster.file()).expect("read").metadata[0].address);
        let mut caller = Self { runtime, storage: metadata.clone(), metadata, map: ClusterMap::default() };
        caller.map = caller.map();
        caller.storage = peer(Transport::Tls, &caller.map.nodes.values().next().expect("a node").address);
        caller
    }

    pub fn call<T: DeserializeOwned>(
        &self,
        to: &Peer,
        kind: Kind,
        message: &impl Serialize,
        payload: Bytes,
    ) -> Result<(T, Bytes), RpcError> {
        let response = self.runtime.block_on(to.call(kind as u16, codec::encode(message), payload, LIMIT))?;
        Ok((codec::decode(&response.message).expect("decoded"), response.payload))
    }

    pub fn send(&self, envelope: &Envelope) -> Result<Response, MetadataError> {
        self.call::<Answer>(&self.metadata, Kind::Metadata, envelope, Bytes::new()).expect("answered").0.result
    }

    /// Sends a request of a session, as its mutation number `sequence`.
    pub fn in_session(&self, session: SessionId, sequence: u64, request: Request) -> Result<Response, MetadataError> {
        self.send(&Envelope { session, sequence: Sequence(sequence), ..Envelope::outside(ShardId::VOLUMES, request) })
    }

    pub fn map(&self) -> ClusterMap {
        match self.send(&Envelope::outside(ShardId::CLUSTER, Request::GetMap { have: MapVersion(0), wait: false })) {
            Ok(Response::Map(MapUpdate::Full(map))) => std::sync::Arc::unwrap_or_clone(map),
            other => panic!("no map: {other:?}"),
        }
    }

    pub fn open(&self, volume: &str, read_only: bool) -> Result<(SessionId, VolumeRecord), MetadataError> {
        let request = Request::OpenSession {
            volume: volume.into(),
            client: ClientRecord::default(),
            read_only,
            nonce: u128::from(read_only),
        };
        match self.send(&Envelope::outside(ShardId::CLUSTER, request))? {
            Response::SessionOpened { session, volume, .. } => Ok((session, volume)),
            other => panic!("no session: {other:?}"),
        }
    }

    /// Sends a chunk request about the group of `chunk`, until the node's map has the session.
    pub fn chunk(
        &self,
        session: SessionId,
        chunk: ChunkKey,
        op: &ChunkOp,
        data: &'static [u8],
    ) -> (ChunkAnswer, Bytes) {
        let group = GroupId::of(chunk.volume, chunk.inode, chunk.index, self.map.views.len() as u32);
        let request = ChunkRequest {
            session,
            sequence: Sequence(u64::from(op.is_change())),
            floor: Sequence(0),
            map_min: self.map.version,
            term: Term(if session == SessionId::SERVICE { u64::MAX } else { 0 }),
            snapshot: SnapshotNumber(0),
            group,
            epoch: self.map.view(group).expect("a view").epoch,
            tracking: Tracking::Untracked,
            ends: false,
            repeated: false,
            op: op.clone(),
        };
        let payload =
            Bytes::from_static(if matches!(op, ChunkOp::Write { .. } | ChunkOp::Patch { .. }) { data } else { b"" });
        let answered = holdfast_tests::until("the node has the map", LIMIT, || {
            let answered: (ChunkAnswer, Bytes) = self.call(&self.storage, Kind::Chunk, &request, payload.clone())?;
            anyhow::ensure!(!matches!(answered.0, ChunkAnswer::Refused(Refusal::OldMap { .. })), "its map is old");
            Ok(answered)
        });
        answered.expect("answered")
    }
}

/// The first chunk of a new file.
pub fn first_chunk(volume: VolumeId, inode: InodeId) -> ChunkKey {
    ChunkKey { volume, inode, generation: Generation(1), index: ChunkIndex(0), born: SnapshotNumber(0) }
}
