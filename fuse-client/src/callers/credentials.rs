//! The identity, groups and capabilities of the thread behind a request, which FUSE does not send.
//!
//! They are read from `/proc` while the thread waits for its reply, and only if the reply depends on them. A thread
//! that is not visible there (it runs in another PID namespace) has only the user and group that its request names, and
//! is privileged only if that is root. On a mount that allows id mappings most requests name neither, so only a
//! mount in the initial PID namespace allows them. A caller that is still unknown has no privilege, and is squashed.
//!
//! A kernel thread counts as not visible. The NFS server's threads act for its clients, and `/proc` shows them as root.
//!
//! A request does not say which mount it came through, and an idmapped mount shows a file under other ids. A caller
//! counts as a file's owner or as a member of its group if it is that through any mount that it can see, since it could
//! make the same call there.

use super::source::Thread;
use super::status;
use crate::device::{Caller, idmap};
use rustix::fs::Dev;

/// A capability, by its number in capabilities(7).
#[derive(Clone, Copy, Debug)]
pub enum Capability {
    /// `CAP_CHOWN`: changes any file's owner and group.
    ChangeOwner = 0,
    /// `CAP_DAC_READ_SEARCH`: also opens a file by its handle.
    ReadAnyFile = 2,
    /// `CAP_FOWNER`: acts as any file's owner.
    ActAsOwner = 3,
    /// `CAP_FSETID`: keeps set-id bits.
    KeepSetIds = 4,
    /// `CAP_SYS_ADMIN`: sees `trusted.*` attributes.
    Administer = 21,
}

/// Indexes of the arrays that hold something for users and for groups.
const USERS: usize = 0;
const GROUPS: usize = 1;

/// A caller's ids, as this process's user namespace names them, and its effective capabilities.
pub struct Credentials<'a> {
    /// `None` if it is not visible.
    thread: Option<Thread<'a>>,
    /// Its user, and its groups.
    ids: [Vec<u32>; 2],
    capabilities: u64,
    /// The mappings of its user namespace, unless that is ours. Its capabilities apply only to the ids that they map.
    namespace: Option<idmap::Mappings>,
    is_kernel_thread: bool,
}

impl<'a> Credentials<'a> {
    /// Reads the credentials of a caller that is waiting for a reply.
    pub(super) fn of(thread: Thread<'a>, caller: Caller) -> Option<Self> {
        let mut found = Self::parse(&thread.read("status")?, caller)?;
        // Any user can have all capabilities in a user namespace of their own.
        if found.capabilities != 0 && thread.read("uid_map") != thread.source.read("self/uid_map") {
            found.namespace = Some(["uid_map", "gid_map"].map(|file| thread.read(file).unwrap_or_default()));
        }
        Some(found)
    }

    /// Makes the idmapped mounts count that this thread can see.
    pub(super) fn with_mounts_of(self, thread: Option<Thread<'a>>) -> Self {
        Self { thread, ..self }
    }

    /// What the request alone tells.
    pub(super) fn of_request(caller: Caller) -> Self {
        let ids = [caller.uid, caller.gid].map(|id| Vec::from_iter((id != Caller::UNKNOWN_ID).then_some(id)));
        let capabilities = if caller.uid == 0 { u64::MAX } else { 0 };
        Self { thread: None, ids, capabilities, namespace: None, is_kernel_thread: false }
    }

    /// `None` if the status is not of this caller, which then runs with overridden credentials.
    fn parse(status: &str, caller: Caller) -> Option<Self> {
        let field = |name: &str| holdfast_mounts::proc_field(status, name).map(str::split_whitespace);
        // Every kernel whose requests may name no user has this field.
        if field("Kthread:").is_some_and(|mut words| words.next() == Some("1")) {
            return Some(Self { is_kernel_thread: true, ..Self::of_request(caller) });
        }
        let file_system_id = |name: &str| field(name)?.nth(3)?.parse::<u32>().ok();
        let uid = file_system_id("Uid:")?;
        let gid = file_system_id("Gid:")?;
        let groups = field("Groups:")?.filter_map(|group| group.parse().ok()).chain([gid]).collect();
        let capabilities = status::bits(status, "CapEff:")?;
        let found = Self { ids: [vec![uid], groups], capabilities, ..Self::of_request(caller) };
        [uid, Caller::UNKNOWN_ID].contains(&caller.uid).then_some(found)
    }

    /// Whether the caller's user is root, or unknown. Root squash applies to both.
    pub fn may_be_root(&self) -> bool {
        self.ids[USERS].is_empty() || self.ids[USERS].contains(&0)
    }

    /// Whether the caller is a thread of the kernel, such as the NFS server's.
    pub fn is_kernel_thread(&self) -> bool {
        self.is_kernel_thread
    }

    /// Whether the caller has a capability in the mount's user namespace.
    pub fn has(&self, capability: Capability) -> bool {
        self.namespace.is_none() && self.has_in_its_namespace(capability)
    }

    fn has_in_its_namespace(&self, capability: Capability) -> bool {
        self.capabilities & (1 << capability as u32) != 0
    }

    /// Whether the caller may change the mode of a file that this user owns, on the mount with this device number.
    pub fn acts_as_owner(&self, uid: u32, device: Option<Dev>) -> bool {
        self.acts_as(USERS, uid, Capability::ActAsOwner, device)
    }

    /// Whether the caller keeps the set-group-id bit of a file of this group.
    pub fn acts_as_member(&self, gid: u32, device: Option<Dev>) -> bool {
        self.acts_as(GROUPS, gid, Capability::KeepSetIds, device)
    }

    fn acts_as(&self, kind: usize, stored: u32, capability: Capability, device: Option<Dev>) -> bool {
        let is_mapped = |id: u32, mappings: &idmap::Mappings| {
            ranges(&mappings[kind]).any(|[_, outer, count]| id.checked_sub(outer).is_some_and(|offset| offset < count))
        };
        let acts_as = |id: u32| {
            let is_in_reach = self.namespace.as_ref().is_none_or(|mappings| is_mapped(id, mappings));
            self.ids[kind].contains(&id) || (self.has_in_its_namespace(capability) && is_in_reach)
        };
        let mut mounts = self
            .thread
            .zip(device)
            .into_iter()
            .filter_map(|(thread, device)| thread.source.id_mappings(thread.id, device))
            .flatten();
        acts_as(stored) || mounts.any(|mappings| shown(&mappings[kind], stored).is_some_and(acts_as))
    }
}

/// The lines of a mapping: the first inner id, the first outer id, and the count.
fn ranges(mapping: &str) -> impl Iterator<Item = [u32; 3]> {
    mapping.lines().filter_map(|line| {
        let mut numbers = line.split_whitespace().map(|number| number.parse::<u32>().ok());
        Some([numbers.next()??, numbers.next()??, numbers.next()??])
    })
}

/// The id that a mount with this mapping shows for a stored one.
fn shown(mapping: &str, stored: u32) -> Option<u32> {
    ranges(mapping).find_map(|[inner, outer, count]| {
        outer.checked_add(stored.checked_sub(inner).filter(|offset| *offset < count)?)
    })
}

#[cfg(test)]
mod tests {
    use super::super::source::Proc;
    use super::*;

    const STATUS: &str = "Name:\tcp\nUid:\t0\t7\t0\t7\nGid:\t0\t8\t0\t8\nGroups:\t30 31 \nCapEff:\t0000000000000008\n";

    #[test]
    fn a_status_counts_only_for_its_own_user() {
        for uid in [7, Caller::UNKNOWN_ID] {
            let found = Credentials::parse(STATUS, Caller { uid, gid: uid, pid: 1 }).expect("the caller's");
            assert_eq!([8, 31, 7].map(|gid| found.acts_as_member(gid, None)), [true, true, false]);
            assert!(found.has(Capability::ActAsOwner) && !found.has(Capability::Administer));
        }
        assert!(Credentials::parse(STATUS, Caller { uid: 0, gid: 8, pid: 1 }).is_none());
    }

    #[test]
    fn a_kernel_thread_has_only_the_rights_that_its_request_shows() {
        let status = "Name:\tnfsd\nUid:\t0\t0\t0\t0\nGid:\t0\t0\t0\t0\nGroups:\t \nKthread:\t1\nCapEff:\t1ffffffffff\n";
        let found = |uid| Credentials::parse(status, Caller { uid, gid: uid, pid: 1 }).expect("a kernel thread");
        let keeps_set_ids = |uid| found(uid).has(Capability::KeepSetIds);
        assert_eq!([0, 1000, Caller::UNKNOWN_ID].map(keeps_set_ids), [true, false, false]);
    }

    #[test]
    fn capabilities_in_a_user_namespace_reach_only_its_ids() {
        let mapping = "  0 1000 10\n50 2000 1\n";
        let mut found = Credentials::parse(STATUS, Caller { uid: 7, gid: 8, pid: 1 }).expect("the caller's");
        found.namespace = Some([mapping.into(), mapping.into()]);
        assert!(!found.has(Capability::ActAsOwner));
        assert_eq!([0, 1009, 1010, 2000].map(|uid| found.acts_as_owner(uid, None)), [false, true, false, true]);
        assert_eq!([9, 10, 50].map(|stored| shown(mapping, stored)), [Some(1009), None, Some(2000)]);
    }

    #[test]
    fn a_name_that_is_not_utf_8_does_not_hide_the_caller() {
        let found = std::thread::spawn(|| {
            std::fs::write("/proc/thread-self/comm", b"cut-\xd0").expect("renamed");
            let link = std::fs::read_link("/proc/thread-self").expect("a link");
            let pid = link.file_name().and_then(|name| name.to_str()?.parse().ok()).expect("a thread id");
            Credentials::of(
                Thread { source: &Proc, id: pid },
                Caller { uid: Caller::UNKNOWN_ID, gid: Caller::UNKNOWN_ID, pid },
            )
        });
        assert_eq!(found.join().expect("no panic").expect("visible").ids[USERS], [rustix::process::geteuid().as_raw()]);
    }

    #[test]
    fn an_unknown_caller_is_squashed() {
        let may_be_root = |uid| Credentials::of_request(Caller { uid, gid: 0, pid: 0 }).may_be_root();
        assert_eq!([0, 1000, Caller::UNKNOWN_ID].map(may_be_root), [true, false, true]);
    }

    #[test]
    fn an_invisible_caller_is_privileged_only_as_root() {
        let administers = |uid| Credentials::of_request(Caller { uid, gid: 0, pid: 0 }).has(Capability::Administer);
        assert_eq!([0, 1000, Caller::UNKNOWN_ID].map(administers), [true, false, false]);
    }
}
