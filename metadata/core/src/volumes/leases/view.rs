//! What the lease manager may read during one input.

use crate::api::Config;
use crate::replica::Replica;
use crate::tables::entry::{self, EntryRow};
use crate::txn::Txn;
use crate::volumes::Volumes;
use holdfast_store::Batch;
use holdfast_types::prng::mix;
use holdfast_types::{FileName, InodeId, Instant, SessionId, VolumeId};
use holdfast_wire::lease::Rights;
use holdfast_wire::touches::Target;

/// An inode of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Place {
    pub(crate) volume: VolumeId,
    pub(crate) inode: InodeId,
}

/// The replicated state as applied on this server, and the time.
pub(crate) struct View<'a> {
    pub(crate) config: &'a Config,
    pub(crate) replica: &'a Replica<Volumes>,
    pub(crate) now: Instant,
    pub(crate) ticks: u64,
    /// Whether this server leads, and has applied all commands of earlier leaders.
    pub(crate) is_leading: bool,
}

impl View<'_> {
    pub(super) fn machine(&self) -> &Volumes {
        &self.replica.machine
    }

    /// Whether a test has the leader refuse a lease now. The server's seed decides, anew at each tick.
    pub(super) fn refuses_at_random(&self, place: Place) -> bool {
        let percent = self.config.limits.leases_refused_percent;
        percent > 0 && mix(self.config.seed ^ mix(self.ticks ^ mix(place.inode.0))) % 100 < percent
    }

    /// Reads the table.
    pub(crate) fn read<T>(&self, read: impl FnOnce(&Txn<'_>) -> T) -> T {
        read(&Txn::new(&**self.replica.table(), self.replica.hot(), &Batch::new()))
    }

    /// The inode that an entry names now.
    pub(super) fn lookup(&self, volume: VolumeId, parent: InodeId, name: &FileName) -> Option<InodeId> {
        // Applying the mutation reports an unreadable table.
        let row: Option<EntryRow> = self.read(|txn| txn.get(&entry::key(volume, parent, name)).unwrap_or_default());
        row.map(|row| row.inode)
    }

    /// The inode that a request would use now.
    pub(super) fn resolve(&self, volume: VolumeId, target: Target<'_>) -> Option<InodeId> {
        match target {
            Target::Inode(inode) => Some(inode),
            Target::Entry(parent, name) => self.lookup(volume, parent, name),
        }
    }

    /// The volume that a session is attached to.
    pub(super) fn volume_of(&self, session: SessionId) -> Option<VolumeId> {
        self.machine().sessions().get(&session).map(|row| row.volume)
    }

    /// The volume that a session is attached to, if other sessions may be attached to it too.
    pub(super) fn shared_volume_of(&self, session: SessionId) -> Option<VolumeId> {
        let row = self.machine().sessions().get(&session)?;
        (!row.lease.rights().has(Rights::EXCLUDE_SESSIONS)).then_some(row.volume)
    }
}
