//! The invariant checker for a shard's table, run by the simulator and by tests.
//!
//! Shard 1:
//! * Every entry's inode exists and has the entry's kind, and both entry tables agree.
//! * Link counts, directory sizes and volume totals are correct.
//! * An inode is unreachable only if it is an orphan that some session has open, or that is kept for an absent mount.
//! * Size reservations and trims match their index rows.
//! * Block maps hold what their inodes count.
//! * An ended session holds nothing.
//! * Locks do not conflict, and their counts are correct.
//! * ACLs agree with modes.
//! * Each directory counts the names that an attached mount holds below it.
//!
//! Shard 0:
//! * Views are valid, and there is one per group.
//! * Every member is on one of its group's current or former homes, and a removed node holds no group.
//! * No session id exceeds the highest one issued.

use crate::cluster::groups::views::is_valid;
use crate::command::home;
use crate::error::{Applied, Fail};
use crate::logical::{Logical, being_purged};
use crate::replica::describe;
use crate::revisions::Revision;
use crate::tables::blocks::{self, PageRow, PageSum};
use crate::tables::cluster as cluster_rows;
use crate::tables::deleted::{self, DeletedRow};
use crate::tables::entry::{self, CookieRow, EntryRow};
use crate::tables::held::{self, BelowRow, MakerRow};
use crate::tables::inode::{self, InodeRow};
use crate::tables::lease::{self, LeaseRow};
use crate::tables::level::{self, LevelRow};
use crate::tables::lock::{self, LockRow, LocksRow};
use crate::tables::purge::{self, TrimRow};
use crate::tables::session::{self, Phase, SessionRow};
use crate::tables::volume::{self, DroppedRow, VolumeRow};
use crate::tables::{Row, absence, mark, number_at};
use crate::txn::decode;
use holdfast_store::{KeyRange, View};
use holdfast_types::{GroupId, GroupRange, InodeId, NodeId, SessionId, ShardId, VolumeId};
use holdfast_wire::acl::{ACCESS, Acl, DEFAULT};
use holdfast_wire::admin::StoragePlace;
use holdfast_wire::lock::{HeldLock, Lock, LockKind};
use holdfast_wire::namespace::FileKind;
use std::collections::{BTreeMap, BTreeSet};

/// Reads a shard's whole table, or a snapshot of it, and returns the violations found.
///
/// # Errors
/// A message if a row cannot be read.
pub fn check(shard: ShardId, view: &dyn View) -> Result<Vec<String>, String> {
    let found = if shard == ShardId::CLUSTER {
        check_cluster(view)
    } else {
        Logical::new(view).and_then(|view| check_volumes(&view))
    };
    found.map_err(|fail: Fail| describe(&fail))
}

fn all<R: Row>(view: &dyn View, table: u8) -> Applied<Vec<(Vec<u8>, R)>> {
    let mut rows = Vec::new();
    for pair in view.range(KeyRange::prefix(vec![table])) {
        let (key, value) = pair?;
        rows.push((key.to_vec(), decode(&key, &value)?));
    }
    Ok(rows)
}

fn keys(view: &dyn View, table: u8) -> Applied<Vec<Vec<u8>>> {
    let mut keys = Vec::new();
    for pair in view.range(KeyRange::prefix(vec![table])) {
        keys.push(pair?.0.to_vec());
    }
    Ok(keys)
}

fn check_cluster(view: &dyn View) -> Applied<Vec<String>> {
    let mut wrong = Vec::new();
    let settings: Vec<(_, cluster_rows::SettingsRow)> = all(view, cluster_rows::SETTINGS)?;
    let settings = settings.first().map(|(_, row)| *row).unwrap_or_default();
    let nodes: Vec<(_, cluster_rows::NodeRow)> = all(view, cluster_rows::NODE)?;
    let gone: Vec<NodeId> =
        nodes.iter().filter(|(_, row)| row.place == StoragePlace::Gone).map(|(_, row)| row.record.id).collect();
    let groups: Vec<(_, cluster_rows::GroupRow)> = all(view, cluster_rows::GROUP)?;
    let ids = groups.iter().map(|(key, _)| GroupId(number_at(key, 0) as u32));
    if !crate::cluster::groups::sets::are_whole(ids, settings.groups) {
        wrong.push(format!(
            "groups are missing: {} exist, and the cluster was formed with {}",
            groups.len(),
            settings.groups
        ));
    }
    for (_, row) in all::<cluster_rows::VolumeEntryRow>(view, cluster_rows::VOLUME)? {
        let range = GroupRange::of(row.record.family(), settings.groups);
        let last = range.set.group(range.groups.saturating_sub(1));
        if row.record.groups != range.groups || view.get(&cluster_rows::group(last))?.is_none() {
            wrong.push(format!("volume {} lacks some of its {} groups", row.record.id, row.record.groups));
        }
    }
    let mut pools = BTreeMap::new();
    for (key, row) in groups.iter().filter(|(_, row)| !row.view.is_dormant()) {
        let group = number_at(key, 0);
        if !is_valid(&row.view) {
            wrong.push(format!("group {group}: invalid view {:?}", row.view));
        }
        let kept = row.kept();
        let strange = row.view.members().find(|member| !kept.contains(&home(*member)));
        if let Some(member) = strange {
            wrong.push(format!("group {group}: {member} is a member, but the group is placed on {kept:?}"));
        }
        let pool = GroupId(group as u32).set().pool();
        if let Some((node, disk)) = row.homes.iter().find(|place| *pools.entry(**place).or_insert(pool) != pool) {
            wrong.push(format!("group {group}: is placed on {disk} of {node}, which has groups of another pool"));
        }
        let mut nodes: Vec<_> = row.homes.iter().map(|place| place.0).collect();
        nodes.sort_unstable();
        nodes.dedup();
        if nodes.len() != row.homes.len() || row.homes.iter().any(|place| row.leaving.contains(place)) {
            wrong.push(format!("group {group}: homes {:?}, leaving {:?}", row.homes, row.leaving));
        }
        if let Some(node) = kept.iter().map(|place| place.0).find(|node| gone.contains(node)) {
            wrong.push(format!("group {group}: is placed on {node}, which was removed"));
        }
        if row.changed > settings.version {
            wrong.push(format!(
                "group {group}: changed at version {}, after the map's version {}",
                row.changed, settings.version
            ));
        }
    }
    let live: Vec<(_, cluster_rows::LiveRow)> = all(view, cluster_rows::LIVE)?;
    for (key, row) in &live {
        let session = SessionId(number_at(key, 0));
        if session > settings.session_newest || row.opened > settings.version {
            wrong.push(format!("session {session} is above the highest allocated session id"));
        }
    }
    for (_, row) in all::<DeletedRow>(view, deleted::DELETED)? {
        let id = row.entry.record.id;
        if view.get(&cluster_rows::volume(id))?.is_some() || live.iter().any(|(_, live)| live.grant.volume == id) {
            wrong.push(format!("volume {id} is deleted, but also listed or mounted"));
        }
    }
    Ok(wrong)
}

/// The rows of shard 1 that are cross-checked.
struct Namespace {
    inodes: BTreeMap<(VolumeId, InodeId), InodeRow>,
    entries: Vec<(VolumeId, InodeId, Vec<u8>, EntryRow)>,
    sessions: BTreeMap<SessionId, SessionRow>,
    openers: BTreeSet<(VolumeId, InodeId, SessionId)>,
    wrong: Vec<String>,
}

fn check_volumes(view: &dyn View) -> Applied<Vec<String>> {
    all::<DroppedRow>(view, volume::DROPPED)?;
    let dropped = being_purged(view)?;
    let kept = |key: &[u8]| !dropped.contains(&VolumeId(number_at(key, 0)));
    let inodes = all::<InodeRow>(view, inode::INODE)?
        .into_iter()
        .filter(|(key, _)| kept(key))
        .map(|(key, row)| ((VolumeId(number_at(&key, 0)), InodeId(number_at(&key, 1))), row))
        .collect();
    let entries = all::<EntryRow>(view, entry::ENTRY)?
        .into_iter()
        .filter(|(key, _)| kept(key))
        .map(|(key, row)| {
            let name = entry::name_in_key(&key).to_vec();
            (VolumeId(number_at(&key, 0)), InodeId(number_at(&key, 1)), name, row)
        })
        .collect();
    let sessions = all::<SessionRow>(view, session::SESSION)?
        .into_iter()
        .map(|(key, row)| (SessionId(number_at(&key, 0)), row))
        .collect();
    let openers = keys(view, mark::OPENER)?
        .iter()
        .filter(|key| kept(key))
        .map(|key| (VolumeId(number_at(key, 0)), InodeId(number_at(key, 1)), SessionId(number_at(key, 2))))
        .collect();
    let mut all_of_it = Namespace { inodes, entries, sessions, openers, wrong: Vec::new() };
    all_of_it.check_cookies(view, &kept)?;
    all_of_it.check_links();
    all_of_it.check_reachable(view)?;
    all_of_it.check_lengths(view, &kept)?;
    all_of_it.check_totals(view)?;
    all_of_it.check_sessions(view)?;
    all_of_it.check_locks(view, &kept)?;
    all_of_it.check_xattrs(view, &kept)?;
    all_of_it.check_blocks(view, &kept)?;
    all_of_it.check_held_names(view)?;
    Ok(all_of_it.wrong)
}

impl Namespace {
    /// The entries by position match the entries by name.
    fn check_cookies(&mut self, view: &dyn View, kept: &dyn Fn(&[u8]) -> bool) -> Applied<()> {
        let mut by_cookie = BTreeMap::new();
        for (key, row) in all::<CookieRow>(view, entry::COOKIE)? {
            if kept(&key) {
                by_cookie.insert((VolumeId(number_at(&key, 0)), InodeId(number_at(&key, 1)), number_at(&key, 2)), row);
            }
        }
        for (volume, parent, name, row) in &self.entries {
            let found = by_cookie.remove(&(*volume, *parent, row.cookie));
            let same = found.is_some_and(|other| {
                other.name.as_bytes() == name.as_slice() && (other.inode, other.kind) == (row.inode, row.kind)
            });
            if !same {
                self.wrong.push(format!(
                    "{volume}/{parent}: \"{}\" has no matching row at position {}",
                    name.escape_ascii(),
                    row.cookie
                ));
            }
        }
        for (volume, parent, cookie) in by_cookie.keys() {
            self.wrong.push(format!("{volume}/{parent}: position {cookie} has no name"));
        }
        Ok(())
    }

    /// The counts of each attached maker match its entries, its removals and the counts of the subdirectories.
    fn check_held_names(&mut self, view: &dyn View) -> Applied<()> {
        let mut volumes = BTreeMap::new();
        for pair in view.range(KeyRange::prefix(held::makers())) {
            let (key, value) = pair?;
            let (volume, maker) = held::maker_in(&key);
            let session = decode::<MakerRow>(&key, &value)?.session.and_then(|session| self.sessions.get(&session));
            volumes.extend(session.filter(|row| row.phase == Phase::Attached).map(|_| (maker, volume)));
        }
        let is_checked = |volume, maker: &SessionId| volumes.get(maker) == Some(&volume);
        let mut stored = BTreeMap::new();
        for (key, BelowRow(counts)) in all(view, held::BELOW)? {
            let (volume, directory) = (VolumeId(number_at(&key, 0)), InodeId(number_at(&key, 1)));
            let counts = counts.into_iter().filter(|(maker, _)| is_checked(volume, maker));
            stored.extend(counts.map(|(maker, count)| ((volume, directory, maker), count)));
        }
        let mut units = Vec::new();
        for (volume, parent, _, row) in &self.entries {
            units.extend(row.maker.filter(|maker| is_checked(*volume, maker)).map(|maker| (*volume, *parent, maker)));
        }
        for key in keys(view, held::REMOVAL)? {
            let maker = SessionId(number_at(&key, 0));
            units.extend(volumes.get(&maker).map(|volume| (*volume, held::removal_in(&key).1, maker)));
        }
        for &(volume, directory, maker) in stored.keys() {
            units.extend(self.inodes.get(&(volume, directory)).map(|row| (volume, row.parent, maker)));
        }
        let mut counted = BTreeMap::new();
        for unit @ (volume, directory, _) in units {
            if directory != InodeId::ROOT && self.inodes.get(&(volume, directory)).is_some_and(|row| row.links > 0) {
                *counted.entry(unit).or_insert(0) += 1;
            }
        }
        let differs = |unit: &&(VolumeId, InodeId, SessionId)| stored.get(*unit) != counted.get(*unit);
        for (volume, directory, maker) in stored.keys().chain(counted.keys()).filter(differs).collect::<BTreeSet<_>>() {
            self.wrong.push(format!("{volume}/{directory}: the count of the names that {maker} holds is wrong"));
        }
        Ok(())
    }

    /// Link counts and directory sizes match the entries.
    fn check_links(&mut self) {
        let mut links: BTreeMap<(VolumeId, InodeId), u32> = BTreeMap::new();
        let mut sizes: BTreeMap<(VolumeId, InodeId), u64> = BTreeMap::new();
        for (volume, parent, name, row) in &self.entries {
            *sizes.entry((*volume, *parent)).or_default() += 1;
            let name = name.escape_ascii();
            let Some(inode) = self.inodes.get(&(*volume, row.inode)) else {
                self.wrong.push(format!("{volume}/{parent}: \"{name}\" names {}, which is missing", row.inode));
                continue;
            };
            if inode.kind != row.kind {
                self.wrong
                    .push(format!("{volume}/{parent}: \"{name}\" has a different file type than inode {}", row.inode));
            }
            if inode.kind == FileKind::Directory {
                *links.entry((*volume, *parent)).or_default() += 1;
                *links.entry((*volume, row.inode)).or_default() += 2;
                if inode.parent != *parent {
                    self.wrong.push(format!("{volume}: {} does not point to its parent {parent}", row.inode));
                }
            } else {
                *links.entry((*volume, row.inode)).or_default() += 1;
            }
            if self.inodes.get(&(*volume, *parent)).is_none_or(|row| row.kind != FileKind::Directory) {
                self.wrong.push(format!("{volume}: \"{name}\" is in {parent}, which is not a directory"));
            }
        }
        for ((volume, number), row) in &self.inodes {
            let of_root = if *number == InodeId::ROOT { 2 } else { 0 };
            let counted = links.get(&(*volume, *number)).copied().unwrap_or(0) + of_root;
            if counted != row.links {
                self.wrong.push(format!("{volume}/{number}: {} links, {counted} found", row.links));
            }
            let entries = sizes.get(&(*volume, *number)).copied().unwrap_or(0);
            if row.kind == FileKind::Directory && entries != row.size {
                self.wrong.push(format!("{volume}/{number}: {} entries, {entries} found", row.size));
            }
        }
    }

    /// Every inode without a name is an open orphan, and every linked directory is reachable from the root.
    fn check_reachable(&mut self, view: &dyn View) -> Applied<()> {
        let orphans: BTreeSet<_> = keys(view, mark::ORPHAN)?
            .iter()
            .map(|key| (VolumeId(number_at(key, 0)), InodeId(number_at(key, 1))))
            .collect();
        for ((volume, number), row) in &self.inodes {
            let is_orphan = orphans.contains(&(*volume, *number));
            let first = (*volume, *number, SessionId(0));
            let opened = self.openers.range(first..).next().is_some_and(|(v, i, _)| (v, i) == (volume, number));
            let is_unused = is_orphan && !opened && !crate::ops::is_kept(view, *volume, *number)?;
            if is_orphan != (row.links == 0) || is_unused {
                self.wrong.push(format!("{volume}/{number}: links {}, orphan {is_orphan}, open {opened}", row.links));
            }
            let mut at = *number;
            let mut steps = 0;
            while row.kind == FileKind::Directory && row.links > 0 && at != InodeId::ROOT {
                at = self.inodes.get(&(*volume, at)).map_or(InodeId::ROOT, |row| row.parent);
                steps += 1;
                if steps > self.inodes.len() {
                    self.wrong.push(format!("{volume}/{number}: is not reachable from the root"));
                    break;
                }
            }
        }
        for (volume, number) in orphans.iter().filter(|orphan| !self.inodes.contains_key(*orphan)) {
            // A dropped volume's rows are removed in any order.
            if self.inodes.contains_key(&(*volume, InodeId::ROOT)) {
                self.wrong.push(format!("{volume}/{number}: an orphan that does not exist"));
            }
        }
        Ok(())
    }

    /// Size reservations and trims match their index rows.
    fn check_lengths(&mut self, view: &dyn View, kept: &dyn Fn(&[u8]) -> bool) -> Applied<()> {
        let mut holders: BTreeSet<_> = keys(view, mark::BOUND)?
            .iter()
            // The volume comes second in these keys.
            .filter(|key| kept(&key[8..]))
            .map(|key| (SessionId(number_at(key, 0)), VolumeId(number_at(key, 1)), InodeId(number_at(key, 2))))
            .collect();
        let mut trims = BTreeMap::new();
        for (key, row) in all::<TrimRow>(view, purge::TRIM)?.into_iter().filter(|(key, _)| kept(key)) {
            trims.insert(purge::trim_of(&key), row);
        }
        for ((volume, number), row) in &self.inodes {
            for session in row.bound_sessions() {
                if !holders.remove(&(session, *volume, *number)) {
                    self.wrong.push(format!(
                        "{volume}/{number}: the size reservation of {session} is missing from that session's index"
                    ));
                }
            }
            let trim = trims.remove(&(*volume, *number)).map(|trim| (trim.generation, trim.from, trim.to));
            if trim != row.trim.map(|(from, to)| (row.generation, from, to)) {
                self.wrong.push(format!("{volume}/{number}: trim {:?}, queued {trim:?}", row.trim));
            }
            if row.stale_bound > row.size && row.bounds.iter().all(|(_, bound)| *bound <= row.size) {
                self.wrong.push(format!("{volume}/{number}: a stale size reservation has no holder"));
            }
        }
        self.wrong.extend(
            holders
                .iter()
                .map(|(s, v, i)| format!("{v}/{i}: {s} holds a size reservation that the inode does not list")),
        );
        self.wrong.extend(trims.keys().map(|(v, i)| format!("{v}/{i}: a trim is queued that the inode does not list")));
        Ok(())
    }

    /// Each block map holds the bytes that its inode counts.
    fn check_blocks(&mut self, view: &dyn View, kept: &dyn Fn(&[u8]) -> bool) -> Applied<()> {
        let mut maps: BTreeMap<_, _> = self.inodes.keys().map(|place| (*place, PageSum::default())).collect();
        for (key, page) in all::<PageRow>(view, blocks::BLOCKS)?.iter().filter(|(key, _)| kept(key)) {
            maps.entry((VolumeId(number_at(key, 0)), InodeId(number_at(key, 1)))).or_default().add(key, page);
        }
        for ((volume, number), pages) in maps {
            let fault = pages.fault(self.inodes.get(&(volume, number)).map(InodeRow::mapped).unwrap_or_default());
            self.wrong.extend(fault.map(|fault| format!("{volume}/{number}: {fault}")));
        }
        Ok(())
    }

    /// A volume's totals equal the sums over its inodes.
    fn check_totals(&mut self, view: &dyn View) -> Applied<()> {
        for (key, row) in all::<VolumeRow>(view, volume::VOLUME)? {
            let id = VolumeId(number_at(&key, 0));
            let mine = || self.inodes.iter().filter(|((volume, _), _)| *volume == id);
            let charges = || mine().map(|(_, row)| row.charges());
            let found = (
                charges().map(|charges| u128::from(charges.bytes)).sum::<u128>(),
                charges().map(|charges| u128::from(charges.granted)).sum::<u128>(),
                mine().count() as u64,
            );
            let totals = (row.bytes_used, row.bytes_granted, row.inodes_used);
            if found != totals && mine().next().is_some() {
                self.wrong.push(format!("{id}: bytes, bytes granted and inodes {totals:?}, found {found:?}"));
            }
            if mine().any(|((_, inode), _)| *inode >= row.inode_next) {
                self.wrong
                    .push(format!("{id}: an inode number is at or above the next free number {}", row.inode_next));
            }
        }
        Ok(())
    }

    /// An inode with extended attributes has its flag set. Access ACLs are not minimal and match the mode.
    fn check_xattrs(&mut self, view: &dyn View, kept: &dyn Fn(&[u8]) -> bool) -> Applied<()> {
        for pair in view.range(KeyRange::prefix(vec![mark::XATTR])) {
            let (key, value) = pair?;
            let name = mark::xattr_name(&key);
            let volume = VolumeId(number_at(&key, 0));
            let inode = InodeId(number_at(&key, 1));
            let Some(row) = self.inodes.get(&(volume, inode)).filter(|_| kept(&key)) else { continue };
            if !row.xattrs {
                self.wrong.push(format!("{volume}/{inode}: has extended attributes, but is flagged as having none"));
            }
            if name != ACCESS && name != DEFAULT {
                continue;
            }
            let list = Acl::parse(&value);
            let agrees = |acl: &Acl| match name == ACCESS {
                true => !acl.is_minimal() && acl.mode() == row.mode & 0o777,
                false => row.kind == FileKind::Directory,
            };
            if !list.as_ref().is_some_and(agrees) {
                self.wrong.push(format!("{volume}/{inode}: mode {:o} does not match ACL {list:?}", row.mode));
            }
        }
        Ok(())
    }

    /// Locks of different owners do not conflict, one owner's do not overlap, and each session's counts are right.
    fn check_locks(&mut self, view: &dyn View, kept: &dyn Fn(&[u8]) -> bool) -> Applied<()> {
        let mut counted: BTreeMap<_, u32> = BTreeMap::new();
        for (key, row) in all::<LocksRow>(view, lock::LOCK_BY_SESSION)? {
            counted.insert((SessionId(number_at(&key, 0)), mark::volume_and_inode(&key)), row.count);
        }
        let mut by_place: BTreeMap<_, Vec<HeldLock>> = BTreeMap::new();
        for (key, row) in all::<LockRow>(view, lock::LOCK)?.into_iter().filter(|(key, _)| kept(key)) {
            let volume = VolumeId(number_at(&key, 0));
            let inode = InodeId(number_at(&key, 1));
            let held = lock::held(&key, &row);
            let count = counted.entry((held.session, (volume, inode))).or_default();
            *count = count.wrapping_sub(1);
            let kind = self.inodes.get(&(volume, inode)).map(|row| row.kind);
            let is_token = kind == Some(FileKind::Directory) && held.owner >= Lock::TOKEN_OWNER;
            if kind != Some(FileKind::File) && !is_token {
                self.wrong.push(format!("{volume}/{inode}: is locked, but is not a file"));
            }
            if !self.sessions.contains_key(&held.session) {
                self.wrong.push(format!("{volume}/{inode}: locked by {}, which has ended", held.session));
            }
            by_place.entry((volume, inode, number_at(&key, 2))).or_default().push(held);
        }
        for (place, mut locks) in by_place {
            locks.sort_by_key(|held| held.start);
            for (index, one) in locks.iter().enumerate() {
                for other in locks[index + 1..].iter().take_while(|other| other.start <= one.end) {
                    let same = (one.session, one.owner) == (other.session, other.owner);
                    if same || one.kind == LockKind::Exclusive || other.kind == LockKind::Exclusive {
                        self.wrong
                            .push(format!("{place:?}: the conflicting locks {one:?} and {other:?} are both held"));
                    }
                }
            }
        }
        for ((session, place), off) in counted.into_iter().filter(|(_, count)| *count != 0) {
            self.wrong.push(format!("{place:?}: the lock count of {session} is off by {off}"));
        }
        Ok(())
    }

    /// A volume lease has at most one holder, every opener's session exists, and a delegated file has one opener.
    fn check_sessions(&mut self, view: &dyn View) -> Applied<()> {
        let mut volume_leases: BTreeMap<VolumeId, u32> = BTreeMap::new();
        for row in self.sessions.values().filter(|row| row.lease.is_held() && row.phase == Phase::Attached) {
            *volume_leases.entry(row.volume).or_default() += 1;
        }
        for (volume, _) in volume_leases.iter().filter(|(_, count)| **count > 1) {
            self.wrong.push(format!("{volume}: more than one session holds the volume lease"));
        }
        for (volume, inode, session) in &self.openers {
            if !self.sessions.contains_key(session) {
                self.wrong.push(format!("{volume}/{inode}: open on {session}, which has ended"));
            }
        }
        for pair in view.range(KeyRange::prefix(vec![mark::OPENER])) {
            let (key, value) = pair?;
            let (volume, inode) = mark::opened_in(&key);
            let openers = self.openers.range((volume, inode, SessionId(0))..=(volume, inode, SessionId(u64::MAX)));
            if mark::delegated_since(&value).is_some() && openers.count() > 1 {
                self.wrong.push(format!("{volume}/{inode}: is delegated, but open in another session"));
            }
        }
        let leases = all::<LeaseRow>(view, lease::LEASE)?;
        let has_takings = all::<LevelRow>(view, level::LEVEL)?.iter().any(|(_, row)| Revision::Takings.holds_at(row.0));
        for (key, LeaseRow { session, .. }) in &leases {
            let (volume, inode) = lease::place(key);
            let openers = self.openers.range((volume, inode, SessionId(0))..=(volume, inode, SessionId(u64::MAX)));
            let listed = view.get(&lease::by_session(*session, volume, inode))?;
            let is_listed = listed.is_some();
            let is_turn = listed.is_some_and(|value| value == lease::APPENDS_ONLY);
            let exists = self.sessions.contains_key(session) && view.get(&inode::key(volume, inode))?.is_some();
            let mut conflicts = false;
            for (_, _, other) in openers.filter(|(_, _, other)| other != session && !is_turn) {
                let writes = view.get(&mark::opener(volume, inode, *other))?.is_some_and(|value| !value.is_empty());
                // A replay does not wait for readers to close the file, nor for writers that have not taken it.
                conflicts |= (writes && !has_takings) || view.get(&absence::replay(*session))?.is_none();
            }
            if !is_listed || !exists || conflicts {
                self.wrong.push(format!("{volume}/{inode}: the write lease of {session} is stray or conflicts"));
            }
        }
        if leases.len() != keys(view, lease::LEASE_BY_SESSION)?.len() {
            self.wrong.push("the two indexes of write leases differ in size".into());
        }
        let by_session: BTreeSet<_> = keys(view, mark::OPENER_BY_SESSION)?
            .iter()
            .map(|key| (VolumeId(number_at(key, 1)), InodeId(number_at(key, 2)), SessionId(number_at(key, 0))))
            .collect();
        for odd in by_session.symmetric_difference(&self.openers) {
            self.wrong.push(format!("opener {odd:?} is in only one of the two indexes"));
        }
        Ok(())
    }
}
