//! Root squash on a mount. The kernel lets root pass every permission check, so the mount checks root's calls again as
//! those of `nobody`, by the mode bits.
//!
//! Invariant: every other caller is held to the metadata service's rules ([`holdfast_wire::squash`]), so the service
//! refuses no change that the mount has answered under a lease.

use crate::callers::Callers;
use crate::device::Caller;
use holdfast_client::Call;
use holdfast_types::{FileName, InodeId};
use holdfast_wire::namespace::{Attributes, RenameMode, SetAttributes};
use holdfast_wire::squash::{NOBODY, Owned, may_create, squashed};
use rustix::io::Errno;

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

/// One check of one inode.
pub(super) struct Check {
    inode: InodeId,
    need: Need,
}

impl Check {
    /// The call that fetches the attributes to check.
    pub fn question(&self) -> Call {
        match &self.need {
            Need::Entry(name) => Call::Lookup { parent: self.inode, name: name.clone() },
            Need::Bits(_) | Need::Owner | Need::Change(_) | Need::Remove(_) => {
                Call::GetAttributes { inode: self.inode }
            }
        }
    }
}

/// The checks that a call has yet to pass.
pub(super) struct Checks {
    is_root: bool,
    left: Vec<Check>,
}

impl Checks {
    /// Lists the checks of a call, and makes `nobody` the owner of what root creates. `is_walker`: the mount itself
    /// is the caller.
    pub fn of(call: &mut Call, caller: Caller, is_walker: bool) -> Result<Self, Errno> {
        if let Call::Create { uid, gid, .. }
        | Call::CreateUnnamed { uid, gid, .. }
        | Call::Rename { mode: RenameMode::Whiteout { uid, gid, .. }, .. } = call
        {
            *uid = squashed(*uid);
            *gid = squashed(*gid);
        }
        if matches!(&*call, Call::Create { node, .. } if !may_create(node)) {
            return Err(Errno::PERM);
        }
        // The mount's own lookups show nothing to any program.
        let mut left = if is_walker { Vec::new() } else { checks(call) };
        let is_root = caller.uid == 0
            || (caller.uid == Caller::UNKNOWN_ID
                && !left.is_empty()
                && Callers::host().credentials(caller).may_be_root());
        // The kernel has checked the others, and the service has no rule about reading.
        left.retain(|check| is_root || !matches!(check.need, Need::Bits(READ | SEARCH)));
        Ok(Self { is_root, left })
    }

    pub fn take_next(&mut self) -> Option<Check> {
        self.left.pop()
    }

    /// Decides a check by the answer to its question. A removal from a sticky directory adds another check.
    pub fn decide(&mut self, check: Check, attributes: &Attributes) -> Result<(), Errno> {
        let Attributes { uid, gid, mode, .. } = *attributes;
        let file = Owned { uid, gid, mode };
        allows(file, &check.need, self.is_root)?;
        let is_sticky = if self.is_root { mode & 0o1000 != 0 && uid != NOBODY } else { file.guards_root() };
        if is_sticky && let Need::Remove(name) = check.need {
            self.left.push(Check { inode: check.inode, need: Need::Entry(name) });
        }
        Ok(())
    }
}

fn checks(call: &Call) -> Vec<Check> {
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
            return vec![
                Check { inode: *from_parent, need: Need::Remove(from_name.clone()) },
                Check { inode: *to_parent, need: Need::Remove(to_name.clone()) },
            ];
        }
        _ => return Vec::new(),
    };
    vec![Check { inode: *inode, need }]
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
