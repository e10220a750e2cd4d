//! The final checks of a world: heal all faults, wait until it is idle, and compare the replicas.

use super::World;
use crate::tests::client::Client;
use holdfast_types::{ChunkKey, GroupId, MemberId};

impl World {
    /// Checks that every in-sync member durably holds the change that was just acknowledged.
    pub(super) fn check_acknowledged(&self, client: usize, (group, chunks): (GroupId, Vec<ChunkKey>)) {
        let view = self.authority.map.view(group).expect("a view");
        for chunk in chunks {
            let Some(want) = self.clients[client].settled_content(chunk) else { continue };
            for member in &view.in_sync {
                let store = &self.nodes[member.node.0 as usize - 1].store;
                let have = store.content(group, chunk);
                assert!(
                    have == want || store.holds(group, chunk, want),
                    "acknowledged but not on {member} in {}: {group} {chunk}, {} bytes, wanted {}",
                    view.epoch,
                    have.len(),
                    want.len()
                );
            }
        }
    }

    /// Heals all faults and lets the clients finish their operations.
    pub(crate) fn heal(&mut self) {
        self.cut.clear();
        for link in std::mem::take(&mut self.mute) {
            self.disconnect(link);
        }
        self.unled.clear();
        self.mapless.clear();
        self.lose_view_answers = false;
        self.authority.readmit = true;
        self.authority.expire = true;
        for node in 0..self.nodes.len() {
            self.nodes[node].disk_hangs = false;
            self.nodes[node].store.no_space = 0;
            if !self.is_up(node) {
                self.start(node);
            }
        }
        for client in &mut self.clients {
            client.stopping = true;
        }
    }

    /// Checks progress after healing: every operation is answered and every view is complete again.
    pub(crate) fn settle(&mut self) {
        self.heal();
        let replicas = self.authority.map.replicas as usize;
        self.until("clients are answered", 60_000, |w| w.clients.iter().all(Client::is_idle));
        self.until("views are whole", 60_000, |w| w.authority.map.views.iter().all(|v| v.in_sync.len() == replicas));
        self.run(1_000);
        self.check_replicas();
        self.until("unneeded replicas are gone", 20_000, |w| w.leftovers() == 0);
        self.check_replicas();
    }

    /// Checks that the members of a view are equal and hold what was acknowledged.
    pub(crate) fn check_replicas(&self) {
        for (index, view) in self.authority.map.views.iter().enumerate() {
            let group = GroupId(index as u32);
            let chunks = |member: &MemberId| self.nodes[member.node.0 as usize - 1].store.chunks(group);
            for [one, other] in view.in_sync.array_windows() {
                let (ours, theirs) = (chunks(one), chunks(other));
                for chunk in ours.keys().chain(theirs.keys()) {
                    assert!(ours.get(chunk) == theirs.get(chunk), "{group} {chunk} differs on {one} and {other}");
                }
            }
            for client in &self.clients {
                for (chunk, want) in client.contents(group) {
                    let have = self.nodes[view.primary.node.0 as usize - 1].store.content(group, chunk);
                    assert_eq!(have.len(), want.len(), "length of {chunk} in {group}");
                    assert!(have == want, "content of {chunk} in {group}");
                }
            }
        }
    }
}
