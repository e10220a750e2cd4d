//! What the kernel may believe without asking, beside other sessions: attributes of inodes, and with them pages of files.
//!
//! ```text
//! answer ──ClientCore::leased_for──▶ believed above for as long as the lease lasts that it rests on
//! called back, or about to be changed here ──Effect::Expire──▶ believed no longer ──▶ and only then anything is sent
//! ```
//! So whoever is told that something was given up, or is asked to change it, can count on nobody's believing it here.

use crate::core::ClientCore;
use crate::effect::Effect;
use crate::names::Found;
use crate::session::{Caching, State};
use bytes::Bytes;
use holdfast_types::{FileName, InjectedBug, InodeId, Instant};
use holdfast_wire::lease::{Recall, Recalled};
use holdfast_wire::namespace::{Attributes, without_set_ids};
use std::time::Duration;

/// What the kernel must stop using.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Expired {
    /// The attributes of these inodes.
    Inodes(Vec<InodeId>),
    /// Names, present or absent, and the listings of their directories. `None`: all names of the directory, if the inode is one.
    Entries(Vec<(InodeId, Option<FileName>)>),
    /// All.
    All,
}

/// Why pages of a file that are filled now may be kept above.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PageLease {
    /// They may not: another host can write without a word to this one.
    None,
    /// No write elsewhere returns before an [`Effect::Expire`] here, or before the lease has run out.
    Shared,
    /// Nobody else has the file; whatever expires meanwhile does so for a change of this host's own.
    Exclusive,
}

/// The extended attribute that holds a file's capabilities (capabilities(7)).
pub const CAPABILITY_XATTR: &[u8] = b"security.capability";

/// What a change of a file's bytes may have to take from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Privileges {
    /// Its mode, with the set-id bits.
    pub mode: u16,
    /// Its group.
    pub gid: u32,
    /// It may have [`CAPABILITY_XATTR`].
    pub capability: bool,
    /// False: another host may have changed these since the service last answered.
    pub current: bool,
}

impl ClientCore {
    /// The privileges of a file that is in use here, from memory.
    pub fn privileges(&mut self, inode: InodeId) -> Option<Privileges> {
        let (alone, cached) = (self.has_alone(inode), self.caching() || self.holds_leases());
        let file = self.files.get(&inode)?;
        let mode = if file.clear_set_ids { without_set_ids(file.base.mode) } else { file.base.mode };
        let name = Bytes::from_static(CAPABILITY_XATTR);
        let capability = file.base.xattrs && !(cached && self.names.xattr(inode, &name) == Some(None));
        Some(Privileges { mode, gid: file.base.gid, capability, current: alone && !file.is_changing() })
    }

    /// Whether the session keeps all other sessions off its volume.
    pub fn is_exclusive(&self) -> bool {
        self.config.client.exclusive
    }

    /// Why pages of a file that are filled now may be kept above.
    pub fn page_lease(&self, now: Instant, inode: InodeId) -> PageLease {
        // The answer to a release decides on the pages of a closed file, which nothing can read until then.
        let is_pending = self.is_releasing(inode) && !self.files.get(&inode).is_some_and(|file| file.is_open());
        if self.session.caching == Caching::On || self.is_delegated(inode) || is_pending {
            PageLease::Exclusive
        } else if self.keeps(now, inode) {
            PageLease::Shared
        } else {
            PageLease::None
        }
    }

    /// Beside other sessions: for how long attributes told now may be believed above without asking. Zero: not at all.
    ///
    /// Whoever tells them does so before it does what an [`Effect::Expire`] asks that is given later.
    pub fn leased_for(&self, now: Instant, attributes: &Attributes) -> Duration {
        let shares = matches!((&self.session.state, self.session.caching), (State::Live, Caching::Off));
        // Nobody is told when the end of a file has been removed.
        let settled = attributes.trim_from.is_none() && !self.is_unsettled(attributes.inode);
        if self.config.told_above && shares && settled && self.shows(attributes) {
            self.leases.left(now)
        } else {
            Duration::ZERO
        }
    }

    /// Whether these are the cached attributes of their inode, with the local changes that only a recall reveals to other hosts.
    fn shows(&self, attributes: &Attributes) -> bool {
        let Some(mut shown) = self.names.peek(attributes.inode).cloned() else { return false };
        if self.is_delegated(attributes.inode) {
            self.show(&mut shown);
        } else {
            self.accesses.show(&mut shown);
        }
        shown == *attributes
    }

    /// On a shared volume: the inode that a name refers to, or its absence, and how long the kernel may cache that.
    ///
    /// [`Expired::Entries`] or [`Expired::All`] follows before another host can change the name.
    pub fn leased_name(
        &mut self,
        now: Instant,
        parent: InodeId,
        name: &FileName,
    ) -> Option<(Option<InodeId>, Duration)> {
        let is_settled = !self.is_releasing(parent) && !self.changing_names.contains_key(&(parent, name.clone()));
        if !self.config.told_above || !self.holds_leases_at(now) || !is_settled {
            return None;
        }
        match self.names.entry(parent, name) {
            Found::Unknown => None,
            Found::Absent => Some((None, self.leases.left(now))),
            Found::Present(inode) => Some((Some(inode), self.leases.left(now))),
        }
    }

    /// Expires what these recalls cover.
    pub(crate) fn expire_recalled<'a>(&mut self, recalls: impl Iterator<Item = &'a Recall>) {
        let mut entries = Vec::new();
        for recall in recalls {
            match &recall.what {
                Recalled::Everything => return self.expire(Expired::All),
                Recalled::Inode(inode) => entries.push((*inode, None)),
                Recalled::Entry { directory, name } => entries.push((*directory, Some(name.clone()))),
            }
        }
        self.expire_with_entries(entries);
    }

    /// Expires the attributes of inodes and, of those that are directories, one name or all.
    pub(crate) fn expire_with_entries(&mut self, entries: Vec<(InodeId, Option<FileName>)>) {
        if !entries.is_empty() {
            self.expire(Expired::Inodes(entries.iter().map(|(inode, _)| *inode).collect()));
            self.expire(Expired::Entries(entries));
        }
    }

    /// From now on nothing of this is believed above.
    pub(crate) fn expire(&mut self, expired: Expired) {
        if self.config.told_above && !self.config.bugs.has(InjectedBug::KernelCacheOutlivesRecall) {
            self.out.push(Effect::Expire(expired));
        }
    }
}
