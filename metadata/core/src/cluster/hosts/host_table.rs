//! The rows of the roster, in memory. `mod.rs` changes them.

use crate::error::Applied;
use crate::tables::hosts::{self as rows, RosterRow};
use crate::tables::number_at;
use crate::txn::{Txn, decode};
use holdfast_store::{KeyRange, View};
use holdfast_types::{DiskId, LogIndex, NodeId};
use holdfast_wire::credential::CredentialId;
use holdfast_wire::hosts::{Amendment, Host, Roster, Stage};
use std::collections::BTreeMap;

/// The rows.
#[derive(Debug, Default)]
pub(crate) struct Hosts {
    head: RosterRow,
    all: BTreeMap<u64, Host>,
}

impl Hosts {
    pub(crate) fn load(view: &dyn View) -> Applied<Self> {
        let mut loaded = Self::default();
        if let Some(bytes) = view.get(&rows::roster())? {
            loaded.head = decode(&rows::roster(), &bytes)?;
        }
        for pair in view.range(KeyRange::prefix(vec![rows::HOST])) {
            let (key, value) = pair?;
            loaded.all.insert(number_at(&key, 0), decode(&key, &value)?);
        }
        Ok(loaded)
    }

    pub(crate) fn version(&self) -> LogIndex {
        self.head.version
    }

    /// The roster without its hosts.
    pub(super) fn head(&self) -> &Roster {
        &self.head.roster
    }

    pub(crate) fn all(&self) -> &BTreeMap<u64, Host> {
        &self.all
    }

    /// Whether a disk's host gives it up.
    pub(crate) fn is_retired(&self, (node, disk): (NodeId, DiskId)) -> bool {
        self.all.get(&node.0).is_some_and(|host| host.retired_disks.contains(&disk))
    }

    /// Whether a node's host was removed, and waits for its replacement.
    pub(crate) fn is_lost(&self, node: NodeId) -> bool {
        self.all.get(&node.0).is_some_and(|host| host.stage == Stage::Lost)
    }

    /// The credentials that an amendment takes from their hosts.
    pub(crate) fn dropped_by(&self, amendment: &Amendment) -> Vec<CredentialId> {
        let held = |host: Option<&Host>| host.map_or([None; 2], |host| [host.credential, host.admin]);
        let mut dropped = Vec::new();
        for id in amendment.changed.hosts.keys().chain(&amendment.forgotten) {
            let kept = held(amendment.changed.hosts.get(id));
            dropped.extend(held(self.all.get(id)).into_iter().filter(|old| !kept.contains(old)).flatten());
        }
        dropped
    }

    /// The row for a restored cluster. It has no tokens, because they may have been revoked since the backup.
    pub(crate) fn restored(&self, version: LogIndex) -> Option<RosterRow> {
        let roster = Roster { tokens: BTreeMap::new(), ..self.head.roster.clone() };
        (self.head.version.0 > 0).then_some(RosterRow { version, roster })
    }

    pub(super) fn amend(&mut self, txn: &mut Txn<'_>, version: LogIndex, amendment: &Amendment) {
        let mut roster = amendment.changed.clone();
        for (id, host) in std::mem::take(&mut roster.hosts) {
            txn.put(rows::host(id), &host);
            self.all.insert(id, host);
        }
        for id in &amendment.forgotten {
            txn.remove(rows::host(*id));
            self.all.remove(id);
        }
        self.head = RosterRow { version, roster };
        txn.put(rows::roster(), &self.head);
    }
}
