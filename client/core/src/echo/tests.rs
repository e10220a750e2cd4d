//! The echoes that are chosen for a change, by what the kernel has and uses.

use super::names::ROUND_DIRECTORIES_MAX;
use super::{Actor, Cached, Echo, Echoes, Failed, Host, Spot, Touch};
use holdfast_types::{FileName, InodeId, LogIndex, Term, VolumeId};
use holdfast_wire::changes::{Action, Change, Changes, Cursor, FeedId, Name, Node, Target};
use holdfast_wire::namespace::FileKind;
use std::collections::BTreeMap;

const ROOT: InodeId = InodeId::ROOT;
const FILE: Node = Node { inode: InodeId(7), kind: FileKind::File };
const FOLDER: Node = Node { inode: InodeId(8), kind: FileKind::Directory };

fn name(text: &str) -> Name {
    Name { parent: ROOT, name: FileName::new(text.as_bytes()).unwrap() }
}

fn at(text: &str) -> Spot {
    Spot::At(name(text))
}

#[derive(Default)]
struct Fake {
    /// The names that programs use.
    used: BTreeMap<Name, Node>,
    /// The inode whose user is about to let go.
    brief: Option<Node>,
    /// The inodes that only a watch keeps.
    watched: Vec<Node>,
    /// The volume's names, now and in every listing.
    volume: BTreeMap<Name, Node>,
    /// Further directories that the kernel has.
    others: Vec<InodeId>,
    /// The position of each listing.
    listings: Vec<u64>,
    echoes: Vec<Echo>,
}

impl Host for Fake {
    fn has(&mut self, node: Node) -> bool {
        node.inode == ROOT
            || self.watched.contains(&node)
            || self.others.contains(&node.inode)
            || self.used.values().any(|used| *used == node)
    }
    fn directories(&mut self) -> Vec<InodeId> {
        [&[ROOT], &self.others[..]].concat()
    }
    fn files(&mut self) -> Vec<InodeId> {
        self.used.values().map(|node| node.inode).collect()
    }
    fn reach(&mut self, _: InodeId) -> bool {
        true
    }
    fn name_of(&mut self, directory: InodeId) -> Option<Name> {
        self.used.iter().find(|(_, node)| node.inode == directory).map(|(name, _)| name.clone())
    }
    fn inspect(&mut self, name: &Name, _: InodeId, _: bool) -> Cached {
        self.used.get(name).map_or(Cached::Nothing, |node| Cached::Inode(*node))
    }
    fn release(&mut self, node: Node) -> bool {
        self.used.retain(|_, used| *used != node || self.brief != Some(node));
        true
    }
    fn perform(&mut self, echo: &Echo) -> Result<(), Failed> {
        self.echoes.push(echo.clone());
        Ok(())
    }
    fn look_up(&mut self, name: &Name) -> Result<Option<Node>, Failed> {
        Ok(self.volume.get(name).copied())
    }
    fn list(&mut self, directories: &[InodeId], at: Cursor) -> Option<Vec<(Name, Node)>> {
        self.listings.extend(directories.iter().map(|_| at.position));
        Some(self.volume.clone().into_iter().filter(|(name, _)| directories.contains(&name.parent)).collect())
    }
    fn is_changed_here(&mut self, _: &Name) -> bool {
        false
    }
    fn on_own_change(&mut self, _: &Name) {}
    fn may_have_changed(&mut self, _: InodeId) -> bool {
        true
    }
}

fn batch(has_gap: bool, changes: &[(Node, Action)]) -> Changes {
    let feed = FeedId { volume: VolumeId(1), term: Term(1), began: LogIndex(1) };
    let next = Cursor { feed, position: changes.len() as u64 };
    let change = |(position, (node, action))| Change { position, node, action, is_own: false };
    let changes = (0..).zip(changes.iter().cloned()).map(change).collect();
    Changes { next, has_gap, changes, closed: Vec::new() }
}

fn repeat(used: &[(&str, Node)], volume: &[(&str, Node)], has_gap: bool, changes: &[(Node, Action)]) -> Fake {
    let names = |pairs: &[(&str, Node)]| pairs.iter().map(|(text, node)| (name(text), *node)).collect();
    let mut host = Fake { used: names(used), volume: names(volume), ..Fake::default() };
    let mut echoes = Echoes::default();
    echoes.repeat(&mut host, &batch(has_gap, changes));
    assert!(!echoes.catch_up(&mut host));
    host
}

#[test]
fn a_true_name_that_is_in_use_is_only_touched() {
    let there = [("d", FOLDER)];
    let created = [(FOLDER, Action::Created(name("d")))];
    assert_eq!(repeat(&[], &there, false, &created).echoes, [Echo::Create(name("d"), FOLDER)]);
    let touched = [Echo::Touch(at("d"), Actor::Real(FOLDER), Touch::Attrib)];
    assert_eq!(repeat(&there, &there, false, &created).echoes, touched);
    let removed = [(FILE, Action::Removed { name: name("d"), is_last: true })];
    assert_eq!(repeat(&there, &there, false, &removed).echoes, touched);
}

#[test]
fn a_name_that_is_used_for_a_moment_gets_its_exact_event() {
    let there = BTreeMap::from([(name("f"), FILE)]);
    let mut host = Fake { used: there.clone(), volume: there, brief: Some(FILE), ..Fake::default() };
    Echoes::default().repeat(&mut host, &batch(false, &[(FILE, Action::Created(name("f")))]));
    assert_eq!(host.echoes, [Echo::Create(name("f"), FILE)]);
}

#[test]
fn the_watches_of_an_inode_hear_of_it_although_its_name_is_in_use_again() {
    let last = |old: Node, node, action| {
        let there = BTreeMap::from([(name("a"), Node { inode: InodeId(9), ..old })]);
        let mut host = Fake { used: there.clone(), volume: there, watched: vec![old], ..Fake::default() };
        Echoes::default().repeat(&mut host, &batch(false, &[(node, action)]));
        host.echoes.pop().unwrap()
    };
    let removed = |node| Echo::Remove(Spot::Offstage, Actor::Real(node));
    assert_eq!(last(FOLDER, FOLDER, Action::Removed { name: name("a"), is_last: true }), removed(FOLDER));
    let saved =
        Action::Moved { from: name("b"), to: name("a"), target: Target::Replaced { node: FILE, is_last: true } };
    assert_eq!(last(FILE, Node { inode: InodeId(9), ..FILE }, saved), removed(FILE));
    let rotated = last(FILE, FILE, Action::Moved { from: name("a"), to: name("b"), target: Target::Absent });
    assert!(matches!(rotated, Echo::Rename { actor: Actor::Real(FILE), .. }), "{rotated:?}");
}

#[test]
fn a_directory_is_never_moved_back_to_its_old_name() {
    let moved = [(FOLDER, Action::Moved { from: name("a"), to: name("b"), target: Target::Absent })];
    let rename = |to, actor| Echo::Rename { from: at("a"), to, actor, target: None, is_exchange: false };
    let now = [("b", FOLDER)];
    assert_eq!(repeat(&[("a", FOLDER)], &now, false, &moved).echoes, [rename(at("b"), Actor::Real(FOLDER))]);
    let late = repeat(&now, &now, false, &moved).echoes;
    assert_eq!(late[0], rename(Spot::Offstage, Actor::Double(FOLDER)));
    assert_eq!(late[1], Echo::Touch(at("b"), Actor::Real(FOLDER), Touch::Attrib));
}

#[test]
fn a_file_with_another_name_keeps_its_links() {
    let used = [("b", FILE)];
    let host = repeat(&used, &used, false, &[(FILE, Action::Removed { name: name("a"), is_last: false })]);
    let counted = Echo::Touch(Spot::Offstage, Actor::Real(FILE), Touch::Attrib);
    assert_eq!(host.echoes, [counted, Echo::Remove(at("a"), Actor::Double(FILE))]);
}

#[test]
fn a_write_has_the_directories_listed_once_as_they_were_at_its_position() {
    let written = (FILE, Action::Written);
    let host = repeat(&[], &[("a", FILE)], false, &[(FOLDER, Action::Created(name("d"))), written.clone(), written]);
    let modify = Echo::Touch(at("a"), Actor::Double(FILE), Touch::Modify);
    assert_eq!((host.listings, &host.echoes[1..]), (vec![1], &[modify.clone(), modify][..]));
}

#[test]
fn a_write_that_waits_for_listings_keeps_the_name_of_its_time() {
    let others: Vec<InodeId> = (100..).take(2 * ROUND_DIRECTORIES_MAX).map(InodeId).collect();
    let [from, to] = ["old", "new"].map(|text| Name { parent: others[others.len() - 1], ..name(text) });
    let mut host = Fake { volume: [(to.clone(), FILE)].into(), others, ..Fake::default() };
    let moved = Action::Moved { from: from.clone(), to, target: Target::Absent };
    let mut echoes = Echoes::default();
    echoes.repeat(&mut host, &batch(false, &[(FILE, Action::Written), (FILE, moved)]));
    while echoes.catch_up(&mut host) {}
    assert_eq!(host.echoes[0], Echo::Touch(Spot::At(from), Actor::Double(FILE), Touch::Modify));
    assert!(matches!(host.echoes[1..], [Echo::Rename { .. }]), "{:?}", host.echoes);
    assert_eq!(host.listings.last(), Some(&2));
}

#[test]
fn a_gap_touches_the_directories_and_then_the_files() {
    let touch = |touch| Echo::Touch(Spot::Offstage, Actor::Real(FILE), touch);
    let host = repeat(&[("a", FILE)], &[], true, &[]);
    assert_eq!(host.echoes, [Echo::TouchDirectory(ROOT), touch(Touch::Modify), touch(Touch::Attrib)]);
}

#[test]
fn later_events_do_not_wait_for_the_search_for_a_name() {
    let others: Vec<InodeId> = (100..).take(2 * ROUND_DIRECTORIES_MAX).map(InodeId).collect();
    let far = Name { parent: others[others.len() - 1], ..name("far") };
    let mut host = Fake { volume: [(name("near"), FILE), (far.clone(), FILE)].into(), others, ..Fake::default() };
    let mut echoes = Echoes::default();
    echoes.repeat(&mut host, &batch(false, &[(FILE, Action::Written), (FOLDER, Action::Created(name("d")))]));
    assert_eq!(host.listings.len(), ROUND_DIRECTORIES_MAX);
    assert_eq!([echoes.catch_up(&mut host), echoes.catch_up(&mut host)], [true, false]);
    let modify = |spot| Echo::Touch(spot, Actor::Double(FILE), Touch::Modify);
    assert_eq!(host.echoes, [modify(at("near")), Echo::Create(name("d"), FOLDER), modify(Spot::At(far))]);
}
