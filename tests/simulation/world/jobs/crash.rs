//! Several threads of one host change a tree until the host crashes or pauses. Another host then reads the tree, which
//! must be in a state that the first one really had (P2). [`verdict`] has the rule.
//!
//! The inspector reads during each outage, and the auditor after the last.

mod content;
mod history;
mod scan;
mod verdict;
mod work;

use super::process::{Exit, Process, Start, Stop};
use super::round::{Round, Stage};
use history::History;
use holdfast_client_core::ClientError;
use holdfast_types::InodeId;
use holdfast_wire::namespace::{FileKind, NamespaceError};
use std::rc::Rc;
use verdict::Loss;
use work::Work;

pub(super) async fn run(process: &mut Process, directory: InodeId) -> Exit<()> {
    let (writer, inspector) = (process.round.cast[0], process.round.cast[1]);
    let history = Rc::new(History::default());
    let work = Rc::new(Work::draw(&mut process.prng, directory, history.clone()));
    work.prepare(process).await?;
    for _ in 0..*process.prng.pick(&[1, 2, 4, 4, 6]) {
        let work = work.clone();
        process.spawn(writer, Start::Early, async move |process| work.run(process).await).await;
    }
    if !process.round.starts_alone && process.prng.chance(1, 3) {
        process.spawn(inspector, Start::Early, async move |process| visit(process, directory).await).await;
    }
    let shared = history.clone();
    process.spawn(inspector, Start::Late, async move |process| inspect(process, directory, &shared).await).await;

    process.await_audit().await?;
    let loss = if process.round.keeps_changes(writer) { Loss::None } else { possible_loss(&process.round) };
    check(process, directory, &history, loss, "in the end").await
}

fn possible_loss(round: &Round) -> Loss {
    if round.is_struck_twice.get() { Loss::Contents } else { Loss::Tail }
}

/// Checks the tree in each outage, which lasts until that is done.
async fn inspect(process: &mut Process, directory: InodeId, history: &History) -> Exit<()> {
    loop {
        process.until(|round: &Round| round.awaits_inspection.get() || round.stage.get() >= Stage::Stopping).await;
        if !process.round.awaits_inspection.get() {
            return Ok(());
        }
        check(process, directory, history, possible_loss(&process.round), "during the outage").await?;
        process.round.awaits_inspection.set(false);
    }
}

/// Reads the tree until two readings agree. The first may begin before the fence and end after it.
async fn check(process: &mut Process, directory: InodeId, history: &History, loss: Loss, when: &str) -> Exit<()> {
    let mut previous = None;
    loop {
        let since = process.round.next_number();
        let tree = match scan::read_tree(process, directory).await {
            Ok(tree) => Some(tree),
            // A change that was in flight has removed a file since its directory was listed.
            Err(stop) if is_gone(&stop) && previous.is_none() => None,
            Err(stop) => return Err(Stop::Wrong(format!("{when}, the tree cannot be read: {stop:?}"))),
        };
        if let Some(tree) = tree.as_ref().filter(|_| previous.as_ref() == Some(&tree)) {
            let lost = verdict::judge(history, tree, since, loss, &process.round);
            let lost = lost.map_err(|faults| Stop::Wrong(format!("{when}:{faults}\n")))?;
            process.round.trees_behind.set(process.round.trees_behind.get() + u64::from(lost > 0));
            return Ok(());
        }
        previous = Some(tree);
    }
}

fn is_gone(stop: &Stop) -> bool {
    use NamespaceError::{NotFound, Stale};
    matches!(stop, Stop::Failed { error: ClientError::Stale | ClientError::Namespace(NotFound | Stale), .. })
}

/// Looks at random files before the outage, so that the writer loses some leases and has to do without others.
async fn visit(process: &mut Process, root: InodeId) -> Exit<()> {
    let mut directory = root;
    while process.step().await && process.round.stage.get() < Stage::Disturbed {
        let entries = process.list(directory).await?;
        let parent = std::mem::replace(&mut directory, root);
        if entries.is_empty() {
            continue;
        }
        let entry = process.prng.pick(&entries);
        let name = String::from_utf8_lossy(entry.name.as_bytes());
        let result = match entry.kind {
            FileKind::Directory => {
                directory = entry.inode;
                Ok(())
            }
            FileKind::File if process.prng.chance(1, 2) => process.load(parent, &name).await.map(drop),
            _ => process.lookup(parent, &name).await.map(drop),
        };
        result.or_else(|stop| if is_gone(&stop) { Ok(()) } else { Err(stop) })?;
    }
    Ok(())
}
