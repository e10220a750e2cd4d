//! Root squash: what a mount whose credential has it may not do to root's files.
//!
//! Requests carry no user, so the metadata service enforces what no user but root could do. The mount applies the same
//! rules before it answers from a lease, so that the service never refuses a change that was acknowledged.

use crate::namespace::{NewNode, SetAttributes};

/// The user and group that stand for root.
pub const NOBODY: u32 = 65_534;

/// The id that a squashed mount uses for a caller's user or group.
pub fn squashed(id: u32) -> u32 {
    if id == 0 { NOBODY } else { id }
}

/// An inode's owner and permissions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Owned {
    /// The user.
    pub uid: u32,
    /// The group.
    pub gid: u32,
    /// Permission, set-id and sticky bits.
    pub mode: u16,
}

impl Owned {
    /// Whether any user but root may write it. With an ACL, the group bits are the mask of all named entries.
    pub fn is_writable(self) -> bool {
        self.uid != 0 || self.mode & 0o022 != 0
    }

    /// Whether this is a sticky directory of root's, from which only root may remove root's files.
    pub fn guards_root(self) -> bool {
        self.uid == 0 && self.mode & 0o1000 != 0
    }

    /// Whether any user but root may make this change.
    pub fn may_set(self, set: &SetAttributes) -> bool {
        let changes = |new: Option<u32>, old: u32| new.filter(|new| *new != old);
        let uid = changes(set.uid, self.uid);
        let gid = changes(set.gid, self.gid);
        // A write clears set-id bits, whoever owns the file.
        let keeps_mode =
            set.mode_from(self.mode).is_none_or(|mode| mode & !self.mode == 0 && (mode ^ self.mode) & 0o1777 == 0);
        let writes = set.size.is_some() || set.mtime.is_some() || set.atime.is_some();
        let is_roots = uid.is_some() || gid.is_some() || !keeps_mode || (writes && !self.is_writable());
        uid != Some(0) && gid != Some(0) && !(self.uid == 0 && is_roots)
    }
}

/// Whether any user but root may create this. Everybody may create a whiteout, the character device 0:0.
pub fn may_create(node: &NewNode) -> bool {
    !matches!(node, NewNode::BlockDevice(_) | NewNode::CharDevice(1..))
}

/// Whether only root may set an extended attribute.
pub fn is_privileged_xattr(name: &[u8]) -> bool {
    name.starts_with(b"trusted.") || name == b"security.capability"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_given_to_root_or_taken_from_it() {
        let (roots, users) = (Owned { uid: 0, gid: 0, mode: 0o4755 }, Owned { uid: 7, gid: 0, mode: 0o644 });
        let none = SetAttributes::default;
        for (file, set, allowed) in [
            (users, SetAttributes { uid: Some(0), ..none() }, false),
            (users, SetAttributes { uid: Some(8), gid: Some(0), mode: Some(0o600), ..none() }, true),
            (Owned { gid: 7, ..users }, SetAttributes { gid: Some(0), ..none() }, false),
            (roots, SetAttributes { uid: Some(7), ..none() }, false),
            (roots, SetAttributes { mode: Some(0o4757), ..none() }, false),
            (roots, SetAttributes { mode: Some(0o4750), ..none() }, false),
            (roots, SetAttributes { mode: Some(0o755), ..none() }, true),
            (roots, SetAttributes { size: Some(0), ..none() }, false),
            (Owned { mode: 0o664, ..roots }, SetAttributes { size: Some(0), ..none() }, true),
        ] {
            assert_eq!(file.may_set(&set), allowed, "{file:?} {set:?}");
        }
    }
}
