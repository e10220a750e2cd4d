//! The groups and capabilities of the thread behind a request, which FUSE does not send.
//!
//! They are read from `/proc` while the thread waits for its reply, and only if the reply depends on them. A thread
//! that is not visible there (it runs in another PID namespace, or with overridden credentials) counts as having no
//! supplementary groups, and as privileged only if it is root.

use crate::device::Caller;

/// A capability, by its number in capabilities(7).
#[derive(Clone, Copy, Debug)]
pub enum Capability {
    /// `CAP_FSETID`: keeps set-id bits.
    KeepSetIds = 4,
    /// `CAP_SYS_ADMIN`: sees `trusted.*` attributes.
    Administer = 21,
}

/// A caller's groups and effective capabilities.
#[derive(Debug, PartialEq, Eq)]
pub struct Credentials {
    groups: Vec<u32>,
    capabilities: u64,
}

impl Credentials {
    /// Reads the credentials of a caller that is waiting for a reply.
    pub fn of(caller: Caller) -> Self {
        let read = |process: &str, file: &str| std::fs::read_to_string(format!("/proc/{process}/{file}")).ok();
        let thread = caller.pid.to_string();
        let Some(mut found) = read(&thread, "status").and_then(|status| Self::parse(&status, caller)) else {
            return Self { groups: vec![caller.gid], capabilities: if caller.uid == 0 { u64::MAX } else { 0 } };
        };
        // Any user can have all capabilities in a user namespace of their own.
        if found.capabilities != 0 && read(&thread, "uid_map") != read("self", "uid_map") {
            found.capabilities = 0;
        }
        found
    }

    /// `None` if the status is not of this caller.
    fn parse(status: &str, caller: Caller) -> Option<Self> {
        let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name)).map(str::split_whitespace);
        let file_system_uid: u32 = field("Uid:")?.nth(3)?.parse().ok()?;
        let groups = field("Groups:")?.filter_map(|group| group.parse().ok()).chain([caller.gid]).collect();
        let capabilities = u64::from_str_radix(field("CapEff:")?.next()?, 16).ok()?;
        (file_system_uid == caller.uid).then_some(Self { groups, capabilities })
    }

    /// Whether the caller is a member of a group.
    pub fn is_in(&self, gid: u32) -> bool {
        self.groups.contains(&gid)
    }

    /// Whether the caller has a capability in the mount's user namespace.
    pub fn has(&self, capability: Capability) -> bool {
        self.capabilities & (1 << capability as u32) != 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_counts_only_for_its_own_user() {
        let status = "Name:\tcp\nUid:\t0\t7\t0\t7\nGroups:\t30 31 \nCapEff:\t0000000000000010\n";
        let found = Credentials::parse(status, Caller { uid: 7, gid: 8, pid: 1 }).expect("the caller's");
        assert_eq!([8, 31, 7].map(|gid| found.is_in(gid)), [true, true, false]);
        assert!(found.has(Capability::KeepSetIds) && !found.has(Capability::Administer));
        assert_eq!(Credentials::parse(status, Caller { uid: 0, gid: 8, pid: 1 }), None);
    }

    #[test]
    fn an_invisible_caller_is_privileged_only_as_root() {
        let administers = |uid| Credentials::of(Caller { uid, gid: 0, pid: 0 }).has(Capability::Administer);
        assert_eq!([0, 1000].map(administers), [true, false]);
    }
}
