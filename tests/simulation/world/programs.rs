//! The workload of running programs and shared mappings, and its checker: no program starts while another client has
//! its file open for writing.

use super::script::{APART, State};
use super::{AUDITOR, Sim};
use holdfast_client_core::{Call, HandleId, Reply};
use holdfast_types::InodeId;

impl Sim {
    /// Follows a successful call with what the kernel adds for `execve` and for mapped pages.
    pub(super) fn follow_as_program(&mut self, at: usize, number: usize, call: &Call, reply: &Reply) {
        if !self.setup.runs_programs || at == AUDITOR || self.clients[at].script.state != State::Live {
            return;
        }
        let inode_of = |sim: &Self, handle: &HandleId| sim.record.handles.get(&(number, *handle)).copied();
        match (call, reply) {
            (Call::Open { mode, .. }, Reply::Opened { handle, .. }) if !mode.write && self.prng.chance(1, 3) => {
                self.call(at, APART, Call::Execute { handle: *handle });
            }
            (Call::Write { handle, .. }, _) if self.prng.chance(1, 10) => {
                if let Some(inode) = inode_of(self, handle) {
                    self.call(at, APART, Call::MappedStore { inode, offset: 0, length: 4096, processes: Vec::new() });
                }
            }
            (Call::Execute { handle }, _) => {
                if let Some(inode) = inode_of(self, handle) {
                    self.check_program(at, inode);
                }
            }
            _ => {}
        }
    }

    /// The kernel has nothing to write back, because the workload's stores are ordinary writes.
    pub(super) fn mappings_written_back(&mut self, at: usize, number: usize, inode: InodeId) {
        if self.clients[at].mount.as_ref().is_some_and(|mount| mount.number == number) {
            self.call(at, APART, Call::MappingsWrittenBack { inode });
        }
    }

    /// Nor has it a call to wait for, because each of the workload's writes is one request.
    pub(super) fn handed_over(&mut self, at: usize, worker: (usize, u64), inode: InodeId, number: u64) {
        if self.clients[at].mount.as_ref().is_some_and(|mount| (mount.number, mount.restarts) == worker) {
            self.call(at, APART, Call::HandedOver { inode, number, has_waiters: false });
        }
    }

    fn check_program(&mut self, at: usize, inode: InodeId) {
        self.stats.programs += 1;
        // A client whose session has ended may not know that yet. Below feature level 3, nothing guards a program.
        let is_live = |client: &usize| {
            let mount = self.clients[*client].mount.as_ref().filter(|mount| self.upgrade.is_new_mount(mount.number));
            let is_attached = mount.is_some_and(|mount| mount.core.is_attached());
            is_attached && self.session_of(*client).is_some_and(|session| !self.was_ended(session))
        };
        let writes = |other: &usize| *other != at && self.clients[*other].script.handle_of(inode).is_some();
        if let Some(writer) = (0..AUDITOR).filter(writes).find(is_live).filter(|_| is_live(&at)) {
            self.fail(format!("client {at} runs {inode} while client {writer} has it open for writing"));
        }
    }
}
