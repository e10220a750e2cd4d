//! POSIX access control lists: the format of Linux's `system.posix_acl_*` attributes, and their effect on modes.
//!
//! The kernel checks permissions. The file system only keeps a file's ACL and mode consistent, and applies a
//! directory's default ACL to new inodes. The metadata service and the client share this code, so that a caching client
//! can predict the result of a change.

use bytes::{BufMut, Bytes, BytesMut};

/// Attribute that holds the access list.
pub const ACCESS: &[u8] = b"system.posix_acl_access";
/// Attribute that holds a directory's default list.
pub const DEFAULT: &[u8] = b"system.posix_acl_default";

/// The name of the attribute for the default ACL or the access ACL.
pub fn attribute(default: bool) -> &'static [u8] {
    if default { DEFAULT } else { ACCESS }
}

/// First field of the attribute.
const VERSION: u32 = 2;
/// The id of an entry that names no user or group.
const NO_ID: u32 = u32::MAX;
const HEADER_BYTES: usize = 4;
const ENTRY_BYTES: usize = 8;
/// The number of entries that fit into the largest attribute.
const ENTRIES_MAX: usize = (holdfast_types::limits::XATTR_VALUE_BYTES_MAX - HEADER_BYTES) / ENTRY_BYTES;

/// The user or group class that an entry applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Tag {
    UserObj,
    User,
    GroupObj,
    Group,
    Mask,
    Other,
}

impl Tag {
    const ALL: [(u16, Self); 6] = [
        (0x01, Self::UserObj),
        (0x02, Self::User),
        (0x04, Self::GroupObj),
        (0x08, Self::Group),
        (0x10, Self::Mask),
        (0x20, Self::Other),
    ];

    fn number(self) -> u16 {
        Self::ALL.iter().find(|(_, tag)| *tag == self).map_or(0, |(number, _)| *number)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Entry {
    tag: Tag,
    permissions: u16,
    id: u32,
}

/// A well-formed ACL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acl(Vec<Entry>);

impl Acl {
    /// Parses an attribute's value. `None` if it is malformed or not a valid ACL.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let (header, entries) = bytes.split_at_checked(HEADER_BYTES)?;
        if header != VERSION.to_le_bytes() || !entries.len().is_multiple_of(ENTRY_BYTES) {
            return None;
        }
        let entries: Vec<Entry> = entries
            .as_chunks::<ENTRY_BYTES>()
            .0
            .iter()
            .map(|entry| {
                let tag = u16::from_le_bytes([entry[0], entry[1]]);
                let permissions = u16::from_le_bytes([entry[2], entry[3]]);
                let id = u32::from_le_bytes([entry[4], entry[5], entry[6], entry[7]]);
                let (_, tag) = Tag::ALL.into_iter().find(|(number, _)| *number == tag)?;
                (permissions <= 7).then_some(Entry { tag, permissions, id })
            })
            .collect::<Option<_>>()?;
        let acl = Self(entries);
        acl.is_valid().then_some(acl)
    }

    /// Requires entries sorted by tag, one each for owner, owning group and other, and a mask if any entry is named.
    fn is_valid(&self) -> bool {
        let count = |tag: Tag| self.0.iter().filter(|entry| entry.tag == tag).count();
        let named = count(Tag::User) + count(Tag::Group) > 0;
        self.0.len() <= ENTRIES_MAX
            && self.0.is_sorted_by_key(|entry| entry.tag)
            && [Tag::UserObj, Tag::GroupObj, Tag::Other].into_iter().all(|tag| count(tag) == 1)
            && count(Tag::Mask) <= 1
            && (!named || count(Tag::Mask) == 1)
    }

    /// The ACL that is equivalent to a mode.
    pub fn of_mode(mode: u16) -> Self {
        let entries = [Tag::UserObj, Tag::GroupObj, Tag::Other].map(|tag| Entry { tag, permissions: 0, id: NO_ID });
        Self(entries.into()).with_mode(mode)
    }

    /// Whether an entry names this group with at least these permissions, and the mask allows them.
    pub fn grants(&self, gid: u32, permissions: u16) -> bool {
        let mask = self.mode() >> 3 & 7;
        let mut named = self.0.iter().filter(|entry| (entry.tag, entry.id) == (Tag::Group, gid));
        named.any(|entry| entry.permissions & mask & permissions == permissions)
    }

    /// Whether an entry names this group.
    fn names_group(&self, gid: u32) -> bool {
        self.0.iter().any(|entry| (entry.tag, entry.id) == (Tag::Group, gid))
    }

    /// The ACL in which a group has at least these permissions, and the mask allows them.
    #[must_use]
    pub fn granting(mut self, gid: u32, permissions: u16) -> Self {
        if self.group_class() != Tag::Mask {
            self.0.push(Entry { tag: Tag::Mask, permissions: self.mode() >> 3 & 7, id: NO_ID });
        }
        if !self.names_group(gid) {
            self.0.push(Entry { tag: Tag::Group, permissions, id: gid });
        }
        for entry in
            self.0.iter_mut().filter(|entry| entry.tag == Tag::Mask || (entry.tag, entry.id) == (Tag::Group, gid))
        {
            entry.permissions |= permissions;
        }
        self.0.sort_by_key(|entry| (entry.tag, entry.id));
        self
    }

    /// The attribute's bytes.
    pub fn bytes(&self) -> Bytes {
        let mut bytes = BytesMut::with_capacity(HEADER_BYTES + self.0.len() * ENTRY_BYTES);
        bytes.put_u32_le(VERSION);
        for entry in &self.0 {
            bytes.put_u16_le(entry.tag.number());
            bytes.put_u16_le(entry.permissions);
            bytes.put_u32_le(entry.id);
        }
        bytes.freeze()
    }

    /// Whether the ACL is equivalent to a plain mode.
    pub fn is_minimal(&self) -> bool {
        self.0.len() == 3
    }

    /// The entry that the group bits of a mode stand for.
    fn group_class(&self) -> Tag {
        if self.0.iter().any(|entry| entry.tag == Tag::Mask) { Tag::Mask } else { Tag::GroupObj }
    }

    /// The nine permission bits of the corresponding mode.
    pub fn mode(&self) -> u16 {
        let group = self.group_class();
        self.0.iter().fold(0, |mode, entry| match entry.tag {
            Tag::UserObj => mode | entry.permissions << 6,
            Tag::Other => mode | entry.permissions,
            tag if tag == group => mode | entry.permissions << 3,
            _ => mode,
        })
    }

    /// The ACL after `chmod(2)` to `mode`.
    #[must_use]
    pub fn with_mode(mut self, mode: u16) -> Self {
        let group = self.group_class();
        for entry in &mut self.0 {
            match entry.tag {
                Tag::UserObj => entry.permissions = mode >> 6 & 7,
                Tag::Other => entry.permissions = mode & 7,
                tag if tag == group => entry.permissions = mode >> 3 & 7,
                _ => {}
            }
        }
        self
    }

    /// Applies this default ACL to an inode created with `mode`. Returns the inode's access ACL and mode.
    pub fn inherited(self, mode: u16) -> (Self, u16) {
        // Grant only what both the ACL and the mode grant.
        let both = self.mode() & mode;
        let acl = self.with_mode(both);
        (acl, mode & !0o777 | both)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn acl(entries: &[(Tag, u16, u32)]) -> Acl {
        Acl(entries
            .iter()
            .map(|(tag, permissions, id)| Entry { tag: *tag, permissions: *permissions, id: *id })
            .collect())
    }

    fn named() -> Acl {
        acl(&[(Tag::UserObj, 7, 0), (Tag::User, 6, 1000), (Tag::GroupObj, 5, 0), (Tag::Mask, 7, 0), (Tag::Other, 4, 0)])
    }

    #[test]
    fn acl_encoding_matches_linux() {
        // setfacl -m u:1000:rw- on a file of mode 0754, as getfattr shows it.
        let bytes = b"\x02\0\0\0\x01\0\x07\0\0\0\0\0\x02\0\x06\0\xe8\x03\0\0\x04\0\x05\0\0\0\0\0\x10\0\x07\0\0\0\0\0\x20\0\x04\0\0\0\0\0";
        assert_eq!(named().bytes(), &bytes[..]);
        assert_eq!(Acl::parse(bytes), Some(named()));
    }

    #[test]
    fn inconsistent_acl_is_rejected() {
        let bad = [
            acl(&[]),
            acl(&[(Tag::UserObj, 7, 0), (Tag::GroupObj, 7, 0)]),
            acl(&[(Tag::UserObj, 7, 0), (Tag::User, 7, 5), (Tag::GroupObj, 7, 0), (Tag::Other, 7, 0)]),
            acl(&[(Tag::GroupObj, 7, 0), (Tag::UserObj, 7, 0), (Tag::Other, 7, 0)]),
            acl(&[(Tag::UserObj, 8, 0), (Tag::GroupObj, 7, 0), (Tag::Other, 7, 0)]),
            acl(&[(Tag::UserObj, 7, 0), (Tag::UserObj, 7, 0), (Tag::GroupObj, 7, 0), (Tag::Other, 7, 0)]),
        ];
        for list in bad {
            assert_eq!(Acl::parse(&list.bytes()), None, "{list:?}");
        }
        let good = named().bytes();
        assert_eq!(Acl::parse(&good[..good.len() - 1]), None);
        assert_eq!(Acl::parse(b"\x01\0\0\0"), None, "another version");
        assert_eq!(Acl::parse(b""), None);
    }

    #[test]
    fn mask_replaces_the_group_bits_if_present() {
        assert_eq!(named().mode(), 0o774);
        let changed = named().with_mode(0o4640);
        assert_eq!(changed.mode(), 0o640);
        let permissions = |acl: &Acl| acl.0.iter().map(|entry| entry.permissions).collect::<Vec<_>>();
        assert_eq!(permissions(&changed), [6, 6, 5, 4, 0], "the owning group's own entry stays");
        let minimal = acl(&[(Tag::UserObj, 7, 0), (Tag::GroupObj, 5, 0), (Tag::Other, 4, 0)]);
        assert!(minimal.is_minimal() && !named().is_minimal());
        assert_eq!(minimal.with_mode(0o123).mode(), 0o123);
    }

    #[test]
    fn a_group_is_granted_only_what_its_entry_and_the_mask_allow() {
        let list = Acl::of_mode(0o770).granting(10, 7).granting(11, 5);
        assert_eq!([10, 11, 12].map(|gid| list.grants(gid, 7)), [true, false, false]);
        let masked = list.with_mode(0o750);
        assert_eq!([7, 5].map(|permissions| masked.grants(10, permissions)), [false, true]);
    }

    #[test]
    fn inherited_acl_is_limited_by_the_mode() {
        let (list, mode) = named().inherited(0o2660);
        assert_eq!((mode, list.mode()), (0o2660, 0o660));
        let (list, mode) = acl(&[(Tag::UserObj, 7, 0), (Tag::GroupObj, 0, 0), (Tag::Other, 5, 0)]).inherited(0o666);
        assert_eq!((mode, list.is_minimal()), (0o604, true));
    }
}
