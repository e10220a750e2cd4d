//! The echoes that are chosen for a change, by what the kernel has and uses.

use super::names::ROUND_DIRECTORIES_MAX;
use super::{Actor, Cached, Echo, Echoes, Failed, Host, Listed, Spot, Touch};
use holdfast_types::{FileName, InodeId, LogIndex, Term, Timestamp, VolumeId};
use holdfast_wire::changes::{Action, Change, Changes, Cursor, FeedId, Name, Node, Target};
use holdfast_wire::namespace::FileKind;
use std::collections::BTreeMap;
use std::time::Duration;

const ROOT: InodeId = InodeId::ROOT;
const FILE: Node = Node { inode: InodeId(7), kind: FileKind::File };
const FOLDER: Node = Node { inode: InodeId(8), kind: FileKind::Directory };
/// The time up to which watchers have had all events.
const HEARD: Timestamp = Timestamp { seconds: 1000, nanos: 0 };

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
    /// The seconds of the birth, modification and change times. They are 0 by default.
    times: BTreeMap<InodeId, [i64; 3]>,
    /// The files that are open for writing.
    open: Vec<InodeId>,
    uptime: Duration,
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
        let used = self.used.values().filter(|node| node.kind == FileKind::Directory).map(|node| node.inode);
        [ROOT].into_iter().chain(used).chain(self.others.iter().copied()).collect()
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
        if let Echo::Rename { from: Spot::At(from), to: Spot::At(to), actor: Actor::Real(_), is_exchange, .. } = echo {
            let [source, target] = [from, to].map(|name| self.used.remove(name));
            self.used.extend(source.map(|node| (to.clone(), node)));
            self.used.extend(target.filter(|_| *is_exchange).map(|node| (from.clone(), node)));
        }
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
    fn true_name_of(&mut self, directory: InodeId) -> Option<Name> {
        self.volume.iter().find(|(_, node)| node.inode == directory).map(|(name, _)| name.clone())
    }
    fn list_now(&mut self, directory: InodeId) -> Option<Vec<Listed>> {
        let listed = |(name, node): (Name, Node)| {
            let seconds = self.times.get(&node.inode).copied().unwrap_or_default();
            let [btime, mtime, ctime] = seconds.map(|seconds| Timestamp { seconds, nanos: 0 });
            Listed { name, node, btime, mtime, ctime, is_familiar: false }
        };
        Some(self.volume.clone().into_iter().filter(|(name, _)| name.parent == directory).map(listed).collect())
    }
    fn is_closed(&mut self, file: InodeId) -> bool {
        !self.open.contains(&file)
    }
    fn may_have_changed(&mut self, _: InodeId, _: Timestamp) -> bool {
        true
    }
    fn uptime(&mut self) -> Duration {
        self.uptime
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
    echoes.repeat(&mut host, &batch(has_gap, changes), HEARD);
    while echoes.catch_up(&mut host) {}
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
    Echoes::default().repeat(&mut host, &batch(false, &[(FILE, Action::Created(name("f")))]), HEARD);
    assert_eq!(host.echoes, [Echo::Create(name("f"), FILE)]);
}

#[test]
fn the_watches_of_an_inode_hear_of_it_although_its_name_is_in_use_again() {
    let last = |old: Node, node, action| {
        let there = BTreeMap::from([(name("a"), Node { inode: InodeId(9), ..old })]);
        let mut host = Fake { used: there.clone(), volume: there, watched: vec![old], ..Fake::default() };
        Echoes::default().repeat(&mut host, &batch(false, &[(node, action)]), HEARD);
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
    echoes.repeat(&mut host, &batch(false, &[(FILE, Action::Written), (FILE, moved)]), HEARD);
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
    echoes.repeat(&mut host, &batch(false, &[(FILE, Action::Written), (FOLDER, Action::Created(name("d")))]), HEARD);
    assert_eq!(host.listings.len(), ROUND_DIRECTORIES_MAX);
    assert_eq!([echoes.catch_up(&mut host), echoes.catch_up(&mut host)], [true, false]);
    let modify = |spot| Echo::Touch(spot, Actor::Double(FILE), Touch::Modify);
    assert_eq!(host.echoes, [modify(at("near")), Echo::Create(name("d"), FOLDER), modify(Spot::At(far))]);
}

fn moved(from: &str, to: &str) -> Action {
    Action::Moved { from: name(from), to: name(to), target: Target::Absent }
}

/// The names to which echoes have moved an inode itself.
fn moves_of(host: &Fake, node: Node) -> Vec<Spot> {
    let destination = |echo: &Echo| match echo {
        Echo::Rename { to, actor, .. } if *actor == Actor::Real(node) => Some(to.clone()),
        Echo::Rename { from, target, is_exchange: true, .. } if *target == Some(Actor::Real(node)) => {
            Some(from.clone())
        }
        _ => None,
    };
    host.echoes.iter().filter_map(destination).collect()
}

#[test]
fn a_directory_in_use_gets_only_the_name_that_it_has_now() {
    let twice = [(FOLDER, moved("a", "b")), (FOLDER, moved("b", "c"))];
    assert_eq!(moves_of(&repeat(&[("a", FOLDER)], &[("c", FOLDER)], false, &twice), FOLDER), [at("c")]);
    assert_eq!(moves_of(&repeat(&[("a", FOLDER)], &[("a", FOLDER)], false, &twice[..1]), FOLDER), []);
    assert_eq!(moves_of(&repeat(&[("a", FOLDER)], &[("c", FOLDER)], true, &[]), FOLDER), [at("c")]);

    let other = Node { inode: InodeId(9), ..FOLDER };
    let swap = [(FOLDER, moved("a", "t")), (other, moved("b", "a")), (FOLDER, moved("t", "b"))];
    let host = repeat(&[("a", FOLDER), ("b", other)], &[("b", FOLDER), ("a", other)], false, &swap);
    assert_eq!([moves_of(&host, FOLDER), moves_of(&host, other)], [[at("b")], [at("a")]]);
}

#[test]
fn a_directory_in_use_moves_before_an_event_invites_a_lookup_of_its_old_name() {
    let inside = Action::Created(Name { parent: FOLDER.inode, ..name("f") });
    for earlier in [(FOLDER, Action::Altered), (FILE, inside)] {
        let host = repeat(&[("a", FOLDER)], &[("b", FOLDER)], false, &[earlier, (FOLDER, moved("a", "b"))]);
        assert!(matches!(host.echoes[0], Echo::Rename { actor: Actor::Real(FOLDER), .. }), "{:?}", host.echoes);
    }
}

/// The events under each name.
fn events(host: &mut Fake) -> Vec<String> {
    let describe = |echo| match echo {
        Echo::Create(name, _) => Some((name, "Create".to_owned())),
        Echo::Remove(Spot::At(name), _) => Some((name, "Delete".to_owned())),
        Echo::Rename { to: Spot::At(name), .. } => Some((name, "MovedTo".to_owned())),
        Echo::Touch(Spot::At(name), _, touch) => Some((name, format!("{touch:?}"))),
        _ => None,
    };
    let text = |(name, event): (Name, String)| format!("{event} {}", String::from_utf8_lossy(name.name.as_bytes()));
    std::mem::take(&mut host.echoes).into_iter().filter_map(describe).map(text).collect()
}

#[test]
fn a_gap_raises_the_events_of_what_is_new_changed_or_gone() {
    let file = |number| Node { inode: InodeId(number), ..FILE };
    let (mut host, mut echoes) = (Fake::default(), Echoes::default());
    let before = [(file(10), Action::Created(name("gone"))), (file(11), Action::Created(name("slow")))];
    echoes.repeat(&mut host, &batch(false, &before), HEARD);
    events(&mut host);
    let now = [
        ("slow", [5, 5, 5]),
        ("old", [5, 5, 5]),
        ("new", [1001, 1001, 1001]),
        ("edited", [5, 1002, 1002]),
        ("saved", [1003, 1003, 1004]),
        ("open", [1005, 1005, 1005]),
    ];
    for (number, (text, times)) in (11..).zip(now) {
        host.volume.insert(name(text), file(number));
        host.times.insert(InodeId(number), times);
    }
    host.open.push(InodeId(16));
    echoes.repeat(&mut host, &batch(true, &[]), HEARD);
    while echoes.catch_up(&mut host) {}
    assert_eq!(
        events(&mut host).join(", "),
        "Delete gone, Modify slow, Close slow, Create new, Modify new, Close new, Modify edited, Close edited, \
         Create saved, Modify saved, Close saved, MovedTo saved, Create open, Modify open"
    );

    host.open.clear();
    host.uptime += Duration::from_secs(3);
    assert!(echoes.owes_events());
    echoes.repeat(&mut host, &batch(false, &[]), HEARD);
    assert_eq!((events(&mut host), echoes.owes_events()), (vec!["Close open".to_owned()], false));

    echoes.repeat(&mut host, &batch(true, &[]), Timestamp { seconds: 1010, nanos: 0 });
    while echoes.catch_up(&mut host) {}
    assert_eq!(events(&mut host), [""; 0], "a second gap repeats nothing");
}
