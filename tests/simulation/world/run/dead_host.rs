//! A snapshot is taken while a host is cut off. The host then comes back, and replays or writes. The volume must get all
//! its writes, and the snapshot must not change. The seed selects what the host held, and whether it was alone.

use super::crossing::run_told;
use super::outage::{expect, name};
use super::{Failure, Outcome, Sim};
use crate::blocks::{REGION, SLOT_BYTES, fill, offset_of};
use crate::snapshots::album::{Content, Member};
use holdfast_client_core::{Call, HandleId, OpenMode, Reply};
use holdfast_sim::Actor;
use holdfast_types::InodeId;
use holdfast_wire::metadata::Response;
use holdfast_wire::namespace::NewNode;
use holdfast_wire::snapshot::{FENCE_SILENT_LABEL, NewSnapshot, SnapshotRequest};
use std::ops::Range;
use std::time::Duration;

/// Deadline for the whole scenario.
const OVER_BY: Duration = Duration::from_secs(120);
const ABSENT: usize = 0;
const OTHER: usize = 1;

/// What the host holds when it is cut off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Holds {
    Nothing,
    /// Buffered writes, under the file's lease.
    File,
    /// The same as the volume's only mount.
    Volume,
}

/// The number of seeds that cover every `Holds`.
pub const DEAD_HOSTS: u64 = 3;

impl Sim {
    /// Writes slots on the absent host, and into `content`.
    fn write_noting(&mut self, handle: HandleId, slots: Range<u64>, content: &mut Vec<u8>) -> Result<(), String> {
        let (offset, data) = (offset_of(slots.start), fill(self.record.calls.len() as u64 + 1, slots));
        let range = offset as usize..offset as usize + data.len();
        content.resize(content.len().max(range.end), 0);
        content[range].copy_from_slice(&data);
        self.must(ABSENT, Call::write(handle, offset, data.into())).map(drop)
    }

    /// Takes a snapshot that may fence, and reads it. The end of the run reads it again.
    fn snapshot_without(&mut self, is_marked: bool) -> Result<Content, String> {
        let (volume, content) = (self.record.volume.ok_or("no volume")?, Content::default());
        let read = content.clone();
        self.spawn(async move |mut hands| {
            let labels = [(FENCE_SILENT_LABEL.into(), String::new())].into();
            let new = NewSnapshot { volume, name: "without".into(), labels, nonce: 1 };
            let snapshot = match hands.ask_snapshots(SnapshotRequest::Create(new)).await {
                Ok(Response::Snapshots(mut one)) => one.remove(0),
                other => return Err(format!("no snapshot: {other:?}")),
            };
            expect("the mark", snapshot.lacks_writes_of().is_some(), is_marked)?;
            let member = Member { id: snapshot.id, name: snapshot.full_name(), source: Some(volume), content };
            hands.album().members.insert(member.id, member.clone());
            hands.visit(&member, 0).await
        });
        self.await_operator().map(|()| read)
    }

    fn dead_host(&mut self, holds: Holds) -> Result<(), String> {
        self.hire_operator();
        self.come_to_stay(ABSENT)?;
        if holds != Holds::Volume {
            self.come_to_stay(OTHER)?;
        }
        let (parent, name, node) = (InodeId::ROOT, name("log"), NewNode::File);
        let open = Some(OpenMode { write: true, may_exist: true, ..OpenMode::default() });
        let create = Call::Create { parent, name, node, mode: 0o644, umask: 0, uid: 0, gid: 0, exclusive: true, open };
        let (inode, mut handle) = self.opening(ABSENT, create)?;
        let mut content = Vec::new();
        self.write_noting(handle, 0..2, &mut content)?;
        self.must(ABSENT, Call::SyncAll)?;
        let (synced, session) = (content.clone(), self.session_of(ABSENT));
        if holds == Holds::Nothing {
            self.must(ABSENT, Call::Release { handle })?;
            // It releases its idle leases.
            self.advance(Duration::from_secs(8))?;
        }

        let absent = self.clients[ABSENT].actor;
        let others: Vec<Actor> = (0..self.director.0).map(Actor).filter(|actor| *actor != absent).collect();
        self.world.network().part(&[absent], &others);
        if holds != Holds::Nothing {
            self.write_noting(handle, 1..2, &mut content)?;
        }
        let snapshot = self.snapshot_without(holds != Holds::Nothing)?;
        let file = snapshot.get().and_then(|image| image.0.get(&inode)).ok_or("the snapshot lacks the file")?;
        expect("the snapshot has what was synced", file.data[0] == synced, true)?;

        self.world.network().unblock_all();
        self.advance(Duration::from_secs(8))?;
        if holds == Holds::Nothing {
            handle = self.open_file(ABSENT, inode, true)?;
        }
        self.write_noting(handle, 0..1, &mut content)?;
        self.must(ABSENT, Call::SyncAll)?;
        expect("the host has kept its session", self.session_of(ABSENT) == session, holds == Holds::Nothing)?;
        if holds == Holds::Volume {
            self.come_to_stay(OTHER)?;
        }
        let handle = self.open_file(OTHER, inode, false)?;
        let read = self.must(OTHER, Call::read(handle, 0, (REGION * SLOT_BYTES) as u32))?;
        let Reply::Data(data) = read else { return Err(format!("no data: {read:?}")) };
        expect("the volume has every write", data.into_bytes() == content, true)
    }
}

/// Runs the scenario, followed by the audit and all checks.
///
/// # Errors
/// [`Failure`]: there is no snapshot, it has changed, a write was lost, or a check has failed.
pub fn run_dead_host(seed: u64) -> Result<Outcome, Failure> {
    run_told(seed, OVER_BY, |sim| {
        sim.setup.kills_workers = false;
        sim.dead_host([Holds::Nothing, Holds::File, Holds::Volume][(seed % DEAD_HOSTS) as usize])
    })
}
