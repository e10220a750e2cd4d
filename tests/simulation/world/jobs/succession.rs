//! A service owns some files. Its host falls silent, another host may take one of them, and the service goes on when
//! its host wakes. Other hosts read, list and `stat` throughout. The checks of P4 know nothing of leases:
//!
//! * No change of a held file returns or reaches storage while the holder is silent and not fenced.
//! * If the holder stays silent for 10 s while its successor waits, it stays out, and changes no file afterwards.
//! * So it does if it stays silent for 10 s in all, and the successor has broken its lock name meanwhile.
//! * If nothing was taken from it, it comes back with all its data.

mod cast;
mod owner;
mod readers;
mod successor;

use super::log::Appends;
use super::process::{Exit, File, Process, Start, Stop};
use crate::appends::record;
use bytes::Bytes;
use cast::{Cast, Move, Role};
use holdfast_types::InodeId;
use holdfast_wire::namespace::FileKind;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

/// The service's directory, within that of the job.
const HOME: &str = "home";
/// The file that the successor aims at, and one that only the owner uses.
const TARGET: &str = "target";
const OTHER: &str = "other";
/// The small files that the owner saves and removes.
const NOTES: [&str; 4] = ["note0", "note1", "note2", "note3"];
/// The owner's lock, which is a directory.
const LOCK: &str = "lock";
/// The first size of each file, in words.
const WORDS: u64 = 64;

/// The content under each name of the service's directory. That of a directory is empty.
type Tree = BTreeMap<String, Vec<u8>>;

/// What the programs of one job know of each other.
struct Service {
    cast: Cast,
    /// The job's directory.
    parent: InodeId,
    directory: InodeId,
    owner: usize,
    /// The moves of the cast's history that are done.
    cue: Cell<usize>,
    /// The appends to the target, if it is a log.
    log: Appends,
    /// What the owner's calls have left under a name, unless a failure or the successor has put that in doubt. `None`:
    /// the name does not exist.
    expected: RefCell<BTreeMap<&'static str, Option<Vec<u8>>>>,
    /// The files as the successor found them once it had replaced the owner.
    inherited: RefCell<Option<Tree>>,
}

pub(super) async fn run(process: &mut Process, parent: InodeId) -> Exit<()> {
    let directory = process.mkdir(parent, HOME).await?;
    let hosts = process.round.cast.clone();
    let cast = Cast::draw(&mut process.prng, &process.round);
    let content = record(process.round.next_number(), WORDS);
    process.save(directory, OTHER, content.clone()).await?;
    process.save(directory, TARGET, if cast.is_log() { Bytes::new() } else { content.clone() }).await?;
    let service = Rc::new(Service {
        cast,
        parent,
        directory,
        owner: hosts[0],
        cue: Cell::new(0),
        log: Appends::new(1),
        expected: RefCell::new(
            NOTES.map(|name| (name, None)).into_iter().chain([(OTHER, Some(content.into()))]).collect(),
        ),
        inherited: RefCell::default(),
    });
    let shared = service.clone();
    process.spawn(hosts[0], Start::Early, async move |process| owner::run(process, &shared).await).await;
    let shared = service.clone();
    process.spawn(hosts[1], Start::Early, async move |process| successor::run(process, &shared).await).await;
    // Early readers recall the leases that would hide a missing taking. Late ones fence an owner that must come back.
    let (least, usual) = if cast.takes() { (0, Start::Early) } else { (1, Start::Late) };
    for _ in 0..process.prng.between(least, 2) {
        let host = *process.prng.pick(&hosts[1..]);
        let start = *process.prng.pick(&[Start::Early, Start::Late, usual, usual]);
        process.spawn(host, start, async move |process| readers::run(process, directory).await).await;
    }
    process.await_audit().await?;
    let tree = service.read_tree(process).await?;
    service.check(process, &tree).map_err(|stop| match stop {
        Stop::Wrong(reason) => service.wrong(&reason),
        failure @ Stop::Failed { .. } => failure,
    })
}

impl Service {
    fn wrong(&self, reason: &str) -> Stop {
        Stop::Wrong(format!("{reason}; {:?}", self.cast))
    }

    /// Makes one host's moves of the history, each in its turn. Returns the target if that leaves it open.
    async fn play_history(self: &Rc<Self>, process: &mut Process, role: Role) -> Exit<Option<File>> {
        let mut target = None;
        for (number, (_, next)) in self.cast.history().into_iter().enumerate().filter(|(_, (of, _))| *of == role) {
            let service = self.clone();
            process.until(move |_| service.cue.get() == number).await;
            match next {
                Move::Open(mode) => target = Some(process.open(self.directory, TARGET, mode).await?),
                Move::Change => self.work_a_while(process, target.expect("the history opens it first")).await?,
                Move::Close => process.close(target.take().expect("the history opens it first")).await?,
            }
            self.cue.set(number + 1);
        }
        Ok(target)
    }

    /// Writes some records. They overwrite the start of the file, unless the descriptor appends.
    async fn work_a_while(&self, process: &mut Process, target: File) -> Exit<()> {
        for _ in 0..*process.prng.pick(&[1, 1, 5]) {
            self.log.append(process, target, 2, false).await?;
        }
        if process.prng.chance(1, 2) { process.fsync(target).await } else { Ok(()) }
    }

    async fn read_tree(&self, process: &mut Process) -> Exit<Tree> {
        let mut tree = Tree::new();
        for entry in process.list(self.directory).await? {
            let name = String::from_utf8_lossy(entry.name.as_bytes()).into_owned();
            let is_file = entry.kind == FileKind::File;
            let content = if is_file { process.load(self.directory, &name).await? } else { Vec::new() };
            tree.insert(name, content);
        }
        Ok(tree)
    }

    /// Checks the files in the end. The director has checked that an owner with a failed call may have lost something.
    fn check(&self, process: &Process, tree: &Tree) -> Exit<()> {
        let is_back = process.round.keeps_changes(self.owner);
        if let Some(inherited) = &*self.inherited.borrow() {
            if let Some(name) = tree.keys().chain(inherited.keys()).find(|name| tree.get(*name) != inherited.get(*name))
            {
                return Err(Stop::Wrong(format!("{name} has changed after host {} was replaced", self.owner)));
            }
            if is_back {
                return Err(Stop::Wrong(format!("host {} was replaced, but is back", self.owner)));
            }
        }
        let expected = self.expected.borrow();
        if let Some((name, _)) = expected.iter().find(|(name, content)| is_back && tree.get(**name) != content.as_ref())
        {
            return Err(Stop::Wrong(format!("{name} is not as host {} left it", self.owner)));
        }
        if self.cast.is_log() { self.log.check(process, &tree[TARGET]) } else { Ok(()) }
    }
}
