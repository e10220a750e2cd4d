//! Root squash on a mount. The kernel lets root pass every permission check, so the mount checks root's calls again as
//! those of `nobody`, by the mode bits.
//!
//! Invariant: every other caller is held to the metadata service's rules ([`holdfast_wire::squash`]), so the service
//! refuses no change that the mount has answered under a lease.

use super::waiting::Patience;
use super::{FileSystem, Volume};
use crate::credentials::Credentials;
use crate::device::{Caller, Reply};
use holdfast_client::{Call, ClientError, Reply as Answered};
use holdfast_types::{FileName, InodeId};
use holdfast_wire::namespace::{Attributes, RenameMode, SetAttributes};
use holdfast_wire::squash::{NOBODY, Owned, may_create, squashed};
use rustix::io::Errno;
use std::sync::Arc;

const READ: u16 = 4;
const WRITE: u16 = 2;
const SEARCH: u16 = 1;

/// What a call needs of one inode.
#[derive(Clone, Debug)]
enum Need {
    /// These permission bits.
    Bits(u16),
    /// To be its owner.
    Owner,
    Change(SetAttributes),
    /// To remove this name from it.
    Remove(FileName),
    /// To be allowed to remove the inode that has this name in it, a sticky directory.
    Entry(FileName),
}

type Then<V> = Box<dyn FnOnce(&Arc<FileSystem<V>>, Reply, Result<Answered, ClientError>) + Send>;

/// A call that waits for its checks.
struct Guarded<V> {
    call: Call,
    patience: Patience,
    is_root: bool,
    needs: Vec<(InodeId, Need)>,
    then: Then<V>,
}

impl<V: Volume> FileSystem<V> {
    /// Starts a call if its caller may make it, with `nobody` as the owner of what root creates.
    pub(super) fn ask_squashed(self: &Arc<Self>, reply: Reply, mut call: Call, patience: Patience, then: Then<V>) {
        if let Call::Create { uid, gid, .. }
        | Call::CreateUnnamed { uid, gid, .. }
        | Call::Rename { mode: RenameMode::Whiteout { uid, gid, .. }, .. } = &mut call
        {
            (*uid, *gid) = (squashed(*uid), squashed(*gid));
        }
        if matches!(&call, Call::Create { node, .. } if !may_create(node)) {
            return reply.error(Errno::PERM);
        }
        let (mut needs, caller) = (needs(&call), reply.caller());
        if self.cache.places().is_walker(caller.pid) {
            // The mount's own lookups show nothing to any program.
            needs.clear();
        }
        let is_root = caller.uid == 0
            || (caller.uid == Caller::UNKNOWN_ID && !needs.is_empty() && Credentials::of(caller).may_be_root());
        // The kernel has checked the others, and the service has no rule about reading.
        needs.retain(|(_, need)| is_root || !matches!(need, Need::Bits(READ | SEARCH)));
        check(self, reply, Guarded { call, patience, is_root, needs, then });
    }
}

fn needs(call: &Call) -> Vec<(InodeId, Need)> {
    let (inode, need) = match call {
        Call::Lookup { parent, .. } => (parent, Need::Bits(SEARCH)),
        Call::Open { inode, mode } => (inode, Need::Bits(if mode.write { WRITE } else { READ })),
        Call::ReadDirectory { inode, .. } => (inode, Need::Bits(READ)),
        // The kernel reads the other namespaces for its own checks.
        Call::GetXattr { inode, name } if name.starts_with(b"user.") => (inode, Need::Bits(READ)),
        Call::SetXattr { inode, .. } | Call::RemoveXattr { inode, .. } => (inode, Need::Bits(WRITE)),
        Call::SetAcl { inode, .. } => (inode, Need::Owner),
        Call::SetAttributes { inode, set } => (inode, Need::Change(set.clone())),
        Call::Create { parent, .. } | Call::CreateUnnamed { parent, .. } | Call::Link { parent, .. } => {
            (parent, Need::Bits(WRITE | SEARCH))
        }
        Call::Unlink { parent, name } | Call::RemoveDirectory { parent, name, .. } => {
            (parent, Need::Remove(name.clone()))
        }
        Call::Rename { from_parent, from_name, to_parent, to_name, .. } => {
            return vec![(*from_parent, Need::Remove(from_name.clone())), (*to_parent, Need::Remove(to_name.clone()))];
        }
        _ => return Vec::new(),
    };
    vec![(*inode, need)]
}

/// Checks the next need, and starts the call after the last.
fn check<V: Volume>(fs: &Arc<FileSystem<V>>, reply: Reply, mut guarded: Guarded<V>) {
    let Some((inode, need)) = guarded.needs.pop() else {
        return fs.start(reply, guarded.call, guarded.patience, guarded.then);
    };
    let question = match &need {
        Need::Entry(name) => Call::Lookup { parent: inode, name: name.clone() },
        Need::Bits(_) | Need::Owner | Need::Change(_) | Need::Remove(_) => Call::GetAttributes { inode },
    };
    fs.start(reply, question, guarded.patience, move |fs, reply, answered| {
        match answered {
            Ok(Answered::Attributes(Attributes { uid, gid, mode, .. })) => {
                let file = Owned { uid, gid, mode };
                if let Err(errno) = allows(file, &need, guarded.is_root) {
                    return reply.error(errno);
                }
                let is_sticky = if guarded.is_root { mode & 0o1000 != 0 && uid != NOBODY } else { file.guards_root() };
                if let (Need::Remove(name), true) = (need, is_sticky) {
                    guarded.needs.push((inode, Need::Entry(name)));
                }
            }
            // The inode or name is gone, which the call itself reports or does not mind.
            Ok(_) | Err(ClientError::Namespace(_) | ClientError::Stale) => {}
            Err(error) => return (guarded.then)(fs, reply, Err(error)),
        }
        check(fs, reply, guarded);
    });
}

fn allows(file: Owned, need: &Need, is_root: bool) -> Result<(), Errno> {
    let shift = if file.uid == NOBODY { 6 } else { 3 * u16::from(file.gid == NOBODY) };
    let has = |bits: u16| if is_root { file.mode >> shift & bits == bits } else { file.is_writable() };
    let owns = if is_root { file.uid == NOBODY } else { file.uid != 0 };
    let (is_allowed, errno) = match need {
        Need::Bits(bits) => (has(*bits), Errno::ACCESS),
        Need::Remove(_) => (has(WRITE | SEARCH), Errno::ACCESS),
        Need::Owner | Need::Entry(_) => (owns, Errno::PERM),
        Need::Change(set) if set.size.is_some() && !owns && !has(WRITE) => (false, Errno::ACCESS),
        Need::Change(set) if !is_root => (file.may_set(set), Errno::PERM),
        Need::Change(set) => {
            let gives_away = set.uid.is_some_and(|uid| uid != file.uid)
                || set.gid.is_some_and(|gid| gid != file.gid && gid != NOBODY);
            // To `nobody`, every other user's file is as root's is to the service.
            let as_seen = if owns { file } else { Owned { uid: 0, ..file } };
            let writes = set.mtime.is_some() || set.atime.is_some();
            (!gives_away && as_seen.may_set(set) && (owns || !writes || has(WRITE)), Errno::PERM)
        }
    };
    if is_allowed { Ok(()) } else { Err(errno) }
}
