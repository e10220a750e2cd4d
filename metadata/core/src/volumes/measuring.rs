//! Keeps the files in length recovery (`lengths.rs`) and time recovery (`times.rs`) out of the leader's answers, and out of
//! the mounts' caches.

use super::context::VolumesContext;
use super::leases::{OwnChange, Place};
use super::leasing::{Leasing, view};
use crate::api::ticks;
use crate::error::{Applied, Fail};
use crate::tables::overwrites::Untimed;
use holdfast_types::{InodeId, VolumeId, check};
use holdfast_wire::namespace::{NamespaceError, Outcome};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a new session waits for length recovery. Shorter than the time for which the leader may hold its request.
pub(super) const PATIENCE_TICKS: u64 = ticks(Duration::from_secs(5));

/// The recoveries in progress.
#[derive(Debug, Default)]
pub(super) struct Measuring {
    /// The tick at which each was first seen.
    since: BTreeMap<(VolumeId, InodeId), u64>,
    /// Other hosts may have read leases on a file that was written without a lease.
    recalls: BTreeMap<Untimed, OwnChange>,
}

impl Measuring {
    /// Notes since when each file is in recovery.
    pub(super) fn tick(&mut self, cx: &VolumesContext<'_>) {
        let before = std::mem::take(&mut self.since);
        let since = |place: (VolumeId, InodeId)| (place, before.get(&place).copied().unwrap_or(cx.ticks));
        let untimed = cx.volumes.machine.untimed().keys().map(|file| (file.volume, file.inode));
        self.since = cx.volumes.machine.unmeasured().keys().copied().chain(untimed).map(since).collect();
    }

    /// Recalls the read leases on the files in time recovery. Returns the files whose times no mount has cached any more.
    pub(super) fn recall_times(&mut self, cx: &mut VolumesContext<'_>, leasing: &mut Leasing) -> Vec<Untimed> {
        if self.recalls.is_empty() && cx.volumes.machine.untimed().is_empty() {
            return Vec::new();
        }
        leasing.with_leases(cx, |leases, view, out| {
            let untimed = view.replica.machine.untimed();
            for (_, own) in self.recalls.iter().filter(|(file, _)| !untimed.contains_key(file)) {
                leases.end_change(&own.change);
            }
            self.recalls.retain(|file, _| untimed.contains_key(file));
            for file in untimed.keys() {
                let place = Place { volume: file.volume, inode: file.inode };
                self.recalls.entry(*file).or_insert_with(|| leases.begin_own_change(view, place, out));
            }
        });
        let view = view(cx);
        let uncached = |(file, own): (&Untimed, _)| leasing.manager().may_propose(&view, own).then_some(*file);
        self.recalls.iter_mut().filter_map(uncached).collect()
    }

    /// Keeps unknown lengths out of an answer. A listing omits those attributes. After a while a lookup fails with `Busy`, because
    /// the kernel locks the directory during a lookup, which would block its other files. All other queries wait.
    pub(super) fn hide_unmeasured(
        &self,
        cx: &VolumesContext<'_>,
        volume: VolumeId,
        outcome: &mut Outcome,
    ) -> Applied<()> {
        if !cx.volumes.machine.is_measuring(volume) {
            return Ok(());
        }
        if let Outcome::Directory { entries, .. } = outcome {
            for entry in
                entries.iter_mut().filter(|entry| cx.volumes.machine.require_length(volume, entry.inode).is_err())
            {
                entry.attributes = None;
            }
            return Ok(());
        }
        if let Outcome::Usage(usage) = outcome {
            // Usage is about to grow by an unknown amount, so promise no space.
            usage.pool_share = 0;
        }
        let known =
            outcome.attributes().try_for_each(|attributes| cx.volumes.machine.require_length(volume, attributes.inode));
        let since = |inode| self.since.get(&(volume, inode));
        let is_overdue = |inode| since(inode).is_some_and(|since| cx.ticks + 1 >= since + PATIENCE_TICKS);
        match outcome {
            Outcome::Entry { attributes }
                if check!("an unmeasured file is hidden", known.is_err() && is_overdue(attributes.inode)) =>
            {
                Err(NamespaceError::Busy.into())
            }
            _ => known.map_err(Fail::Unkept),
        }
    }
}
