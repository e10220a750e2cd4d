//! The program that takes over, and decides by the owner's silence whether it has replaced the owner.

use super::cast::{Act, Role};
use super::{HOME, LOCK, Service, TARGET};
use crate::appends::record;
use crate::jobs::process::{Exit, File, Process, name};
use crate::jobs::round::{Stage, Taking};
use holdfast_client_core::{Call, ZeroMode};
use holdfast_types::InodeId;
use holdfast_wire::namespace::RenameMode;
use std::rc::Rc;
use std::time::Duration;

/// The successor's own file.
const NEW: &str = "new";
/// The last messages of a silent host arrive within this time. The leader rightly takes them as a sign of life.
const IN_FLIGHT: Duration = Duration::from_millis(100);
/// The promised 10 s, and a little for the leader's clock and its ticks.
const FENCED_WITHIN: Duration = Duration::from_millis(10_200);

pub(super) async fn run(process: &mut Process, service: &Rc<Service>) -> Exit<()> {
    let kept = service.play_history(process, Role::Successor).await?;
    process.finish_starting();
    process.until(|round| round.stage.get() >= Stage::Disturbed).await;
    // A late successor finds the owner fenced already, if a reader has needed that.
    let (least_ms, most_ms) = *process.prng.pick(&[(0, 200), (100, 500), (100, 3_000), (9_000, 12_000)]);
    let at = process.round.now.get() + Duration::from_millis(process.prng.between(least_ms, most_ms));
    let owner = service.owner;
    process.until(move |round| round.now.get() >= at || round.hosts[owner].has_returned.get()).await;

    let has_replaced = match service.cast.act {
        Act::Reads => process.load(service.directory, TARGET).await.map(|_| false)?,
        Act::Opens => open(process, service, None).await.map(|_| false)?,
        _ if service.cast.takes() => take(process, service, kept).await?,
        _ => change_beside(process, service, kept).await?,
    };
    if has_replaced {
        process.round.successions.set(process.round.successions.get() + 1);
        let tree = service.read_tree(process).await?;
        service.inherited.replace(Some(tree));
    }
    Ok(())
}

async fn open(process: &mut Process, service: &Service, kept: Option<File>) -> Exit<File> {
    match kept {
        Some(file) => Ok(file),
        None => process.open(service.directory, TARGET, service.cast.successors_mode()).await,
    }
}

/// Changes or locks the target. Returns whether that has replaced the owner.
async fn take(process: &mut Process, service: &Service, kept: Option<File>) -> Exit<bool> {
    let (act, directory, round) = (service.cast.act, service.directory, process.round.clone());
    // These steps may wait for the owner too, but take nothing.
    let inode = process.lookup(directory, TARGET).await?;
    let is_by_name = matches!(act, Act::Renames | Act::RenamesOver | Act::Unlinks | Act::RenamesParent);
    let is_by_name = is_by_name || (act == Act::Truncates && process.prng.chance(1, 2));
    let file = if is_by_name { None } else { Some(open(process, service, kept).await?) };
    round.is_contested.set(true);
    if act == Act::RenamesOver {
        process.save(directory, NEW, record(round.next_number(), 4)).await?;
    }

    let (owner, began) = (&round.hosts[service.owner], round.now.get());
    let silence = || owner.silence_at(began).filter(|silence| silence.start + IN_FLIGHT <= began);
    service.expected.borrow_mut().remove(TARGET);
    round.taking.set(silence().map(|_| Taking { inode, holder: service.owner, taker: process.host, began }));
    match file {
        Some(file) => change_open_file(process, service, file).await?,
        None => change_by_name(process, service, inode).await?,
    }
    round.taking.set(None);

    let Some(silence) = silence() else { return Ok(false) };
    let is_silent = silence.contains(&round.now.get());
    if is_silent && !owner.is_fenced.get() {
        return Err(service.wrong("its call on a held file has returned while the holder is silent and not fenced"));
    }
    Ok(is_silent || silence.end >= began + FENCED_WITHIN)
}

async fn change_open_file(process: &mut Process, service: &Service, file: File) -> Exit<()> {
    match service.cast.act {
        Act::Overwrites | Act::Appends => service.log.append(process, file, 2, false).await.map(drop),
        Act::Truncates => process.truncate(file, 4).await,
        Act::Punches => process.zero(file, 0, 8, ZeroMode::KeepSize).await,
        Act::Extends => process.zero(file, 8 << 10, 8, ZeroMode::Extend).await,
        Act::Allocates => {
            process.call(Call::Allocate { handle: file.handle, offset: 0, length: 16 << 10 }).await.map(drop)
        }
        Act::Locks => process.flock(file).await,
        other => unreachable!("{other:?} needs no descriptor"),
    }
}

async fn change_by_name(process: &mut Process, service: &Service, inode: InodeId) -> Exit<()> {
    let parent = if service.cast.act == Act::RenamesParent { service.parent } else { service.directory };
    let rename = |from, to| Call::Rename {
        from_parent: parent,
        from_name: name(from),
        to_parent: parent,
        to_name: name(to),
        mode: RenameMode::Replace,
    };
    match service.cast.act {
        Act::Truncates => process.resize(inode, 4).await,
        Act::Renames => process.call(rename(TARGET, NEW)).await.map(drop),
        Act::RenamesOver => process.call(rename(NEW, TARGET)).await.map(drop),
        Act::RenamesParent => process.call(rename(HOME, NEW)).await.map(drop),
        Act::Unlinks => process.call(Call::Unlink { parent, name: name(TARGET) }).await.map(drop),
        other => unreachable!("{other:?} needs a descriptor"),
    }
}

/// Makes a change that takes no file. Returns whether it has replaced the owner, as a broken lock name does, and any change
/// under `strict_fence`.
async fn change_beside(process: &mut Process, service: &Service, kept: Option<File>) -> Exit<bool> {
    let (act, directory, round) = (service.cast.act, service.directory, process.round.clone());
    let overtakes = round.is_strict || act == Act::BreaksLock;
    // An owner that has the volume to itself holds all of it.
    round.is_contested.set(overtakes || round.starts_alone);
    let began = round.now.get();
    if act == Act::BreaksLock && process.prng.chance(1, 3) {
        process.mkdir(directory, NEW).await?;
        process.rename(directory, NEW, LOCK).await?;
    } else if act == Act::BreaksLock {
        process.call(Call::RemoveDirectory { parent: directory, name: name(LOCK), found: None }).await?;
        process.mkdir(directory, LOCK).await?;
    }
    if act == Act::Appends {
        let file = open(process, service, kept).await?;
        for _ in 0..*process.prng.pick(&[1, 5]) {
            service.log.append(process, file, 2, false).await?;
        }
    } else {
        process.save(directory, NEW, record(round.next_number(), 4)).await?;
    }
    if act == Act::BreaksLock && process.prng.chance(1, 2) {
        process.call(Call::RemoveDirectory { parent: directory, name: name(LOCK), found: None }).await?;
    }
    process.call(Call::SyncAll).await?;

    let (host, ended) = (service.owner, round.now.get());
    let covers_change = |silence: &std::ops::Range<Duration>| silence.start + IN_FLIGHT <= began && ended < silence.end;
    let Some(silence) = round.hosts[host].silence_at(began).filter(|silence| overtakes && covers_change(silence))
    else {
        return Ok(false);
    };
    let due = silence.start + FENCED_WITHIN;
    process.until(move |round| round.now.get() >= due || round.stage.get() >= Stage::Stopping).await;
    Ok(round.hosts[host].silence_at(began).is_some_and(|silence| silence.end >= due))
}
