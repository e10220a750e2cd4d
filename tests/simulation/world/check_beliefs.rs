//! Checks that no two clients rely on conflicting leases, each judged by its own clock.
//!
//! * While a client considers its volume lease valid, no other client serves from its cache.
//! * While a client holds a delegation, no other client caches that file.
//! * No client keeps pages beyond their lease if another has written to the file since.
//! * A client that a recall cannot reach may serve the old state only until any client learns of the new one. The
//!   simulator makes such a client read its cache, and checks the reply like any other.
//!
//! Forcibly ended sessions are exempt: they may use their cache until their lease expires (promise P3).

use super::script::{APART, State};
use super::{AUDITOR, Sim};
use holdfast_client_core::{Call, CallId, ClientCore, Expired};
use holdfast_types::{InodeId, Instant};

impl Sim {
    /// A client's core and local time, unless it is exempt from the check.
    fn believer(&self, at: usize) -> Option<(&ClientCore, Instant)> {
        let core = &self.clients[at].mount.as_ref()?.core;
        let forced = self.session_of(at).is_some_and(|session| self.is_forced(session));
        (core.is_attached() && !forced).then(|| (core, self.world.local_now(self.clients[at].actor)))
    }

    pub(super) fn check_beliefs(&self) -> Result<(), String> {
        for at in 0..self.clients.len() {
            let Some((core, now)) = self.believer(at) else { continue };
            let alone = !core.cache_ttl(now).is_zero();
            for other in (0..self.clients.len()).filter(|other| *other != at) {
                let Some((others, there)) = self.believer(other) else { continue };
                if alone && (others.keeps(there, InodeId::ROOT) || others.buffering_inodes(there).next().is_some()) {
                    return Err(format!("client {at} holds the volume lease while client {other} uses its cache"));
                }
                let has = |inode: &InodeId| others.buffering_inodes(there).any(|file| file == *inode);
                if let Some(file) = core.buffering_inodes(now).find(|file| others.keeps(there, *file) || has(file)) {
                    return Err(format!("client {at} holds the delegation of {file} while client {other} caches it"));
                }
            }
        }
        Ok(())
    }

    /// Applies an invalidation to a client's pages, and checks those that it declares current.
    pub(super) fn check_pages(&mut self, at: usize, expired: &Expired) {
        let now = self.world.local_now(self.clients[at].actor);
        let Some(mount) = &mut self.clients[at].mount else { return };
        if let Some(file) = mount.pages.expire(now, &mount.core, expired)
            && self.believer(at).is_some()
        {
            self.fail(format!("client {at} keeps its pages of {file}, which another client has written"));
        }
    }

    /// Storage has acknowledged a client's write, which was sent as this message.
    pub(super) fn outdate_pages(&mut self, by: usize, inode: InodeId, message: u64) {
        let others = self.clients.iter_mut().enumerate().filter(|(at, _)| *at != by);
        for mount in others.filter_map(|(_, client)| client.mount.as_mut()) {
            mount.pages.written_elsewhere(inode, message);
        }
    }

    /// Whether a client is partitioned from the leader of shard 1.
    pub(super) fn is_out_of_touch(&mut self, at: usize) -> bool {
        let Some(leader) = self.leader_of(1).map(|leader| self.servers[leader].actor) else { return false };
        let client = self.clients[at].actor;
        let network = self.world.network();
        network.is_blocked(client, leader) || network.is_blocked(leader, client)
    }

    /// After a client's change succeeds, makes every partitioned client that caches the inode read it.
    pub(super) fn look_on(&mut self, by: usize, call: &Call) {
        let (inode, look) = match call {
            Call::SetAttributes { inode, .. } => (*inode, Call::GetAttributes { inode: *inode }),
            Call::Create { parent, name, .. }
            | Call::Link { parent, name, .. }
            | Call::Unlink { parent, name }
            | Call::RemoveDirectory { parent, name, .. } => {
                (*parent, Call::Lookup { parent: *parent, name: name.clone() })
            }
            _ => return,
        };
        for at in (0..AUDITOR).filter(|at| *at != by) {
            let now = self.world.local_now(self.clients[at].actor);
            let Some(mount) = self.clients[at].mount.as_ref().filter(|mount| mount.core.keeps(now, inode)) else {
                continue;
            };
            let (id, number) = (CallId(mount.next_call()), mount.number);
            let looks = self.clients[at].script.state == State::Live && self.world.is_running(self.clients[at].actor);
            if looks && self.is_out_of_touch(at) {
                self.stats.looks += 1;
                self.call(at, APART, look.clone());
                self.give_up(at, id, number);
            }
        }
    }
}
