//! The service's first program. It ignores errors, as a zombie may, and keeps its files open until the round ends.

use super::cast::{Act, Role, Use};
use super::{LOCK, NOTES, OTHER, Service, TARGET, WORDS};
use crate::appends::{WORD, record};
use crate::jobs::process::{Exit, File, Process, WRITE};
use crate::jobs::round::Host;
use holdfast_client_core::{Call, ZeroMode};
use holdfast_types::InodeId;
use std::rc::Rc;

pub(super) async fn run(process: &mut Process, service: &Rc<Service>) -> Exit<()> {
    let (cast, directory) = (service.cast, service.directory);
    let target = service.play_history(process, Role::Owner).await?;
    let mut files = Vec::new();
    if cast.uses != Use::Nothing {
        files.push((OTHER, process.open(directory, OTHER, WRITE).await?));
    }
    match (cast.uses, target) {
        (Use::Overwrites, Some(target)) => {
            let content = process.read_to_end(target, 0).await?;
            service.expected.borrow_mut().insert(TARGET, Some(content));
            files.push((TARGET, target));
        }
        (Use::Appends, Some(target)) => files.push((TARGET, target)),
        (Use::Locks, Some(target)) => process.flock(target).await?,
        _ => {}
    }
    if cast.act == Act::BreaksLock {
        process.mkdir(directory, LOCK).await?;
        process.call(Call::Fsync { inode: InodeId::ROOT, handle: None, data_only: false }).await?;
    }
    if !cast.is_busy {
        for _ in 0..process.prng.below(4) {
            change(process, service, &files).await?;
        }
        process.finish_starting();
        // The programs of a host that is only cut off may also wake before it returns.
        let (host, waits_for_return) = (process.host, process.prng.chance(2, 3));
        let wakes = move |host: &Host| host.has_returned.get() || (!waits_for_return && host.is_fenced.get());
        process.until(move |round| wakes(&round.hosts[host])).await;
    }
    while process.step().await {
        let result = change(process, service, &files).await;
        process.go_on_after(result)?;
    }
    Ok(())
}

/// Makes a random change, to one of its open files or to a note.
async fn change(process: &mut Process, service: &Service, files: &[(&str, File)]) -> Exit<()> {
    if files.is_empty() || process.prng.chance(1, 4) {
        return change_note(process, service).await;
    }
    let (name, file) = *process.prng.pick(files);
    if name == TARGET && service.cast.uses == Use::Appends {
        let is_synced = process.prng.chance(1, 8);
        return service.log.append(process, file, 2, is_synced).await.map(drop);
    }
    let result = change_file(process, file).await;
    let mut expected = service.expected.borrow_mut();
    match (&result, expected.get_mut(name)) {
        (Ok(edit), Some(Some(content))) => edit.apply(content),
        _ => _ = expected.remove(name),
    }
    result.map(drop)
}

/// What a call has done to a file's content.
enum Edit {
    Write(usize, Vec<u8>),
    Resize(usize),
    Nothing,
}

impl Edit {
    fn apply(&self, content: &mut Vec<u8>) {
        match self {
            Self::Write(at, data) => {
                content.resize(content.len().max(at + data.len()), 0);
                content[*at..at + data.len()].copy_from_slice(data);
            }
            Self::Resize(size) => content.resize(*size, 0),
            Self::Nothing => {}
        }
    }
}

async fn change_file(process: &mut Process, file: File) -> Exit<Edit> {
    // No truncation empties the file, so that the successor always has bytes to change.
    let at = process.prng.between(8, 2 * WORDS) * WORD as u64;
    match process.prng.below(12) {
        0 => process.truncate(file, at).await.map(|()| Edit::Resize(at as usize)),
        1 => process.zero(file, at, 16, ZeroMode::Extend).await.map(|()| Edit::Write(at as usize, vec![0; 16])),
        2 | 3 => process.fsync(file).await.map(|()| Edit::Nothing),
        _ => {
            let data = record(process.round.next_number(), 4);
            process.write(file, at, data.clone()).await.map(|()| Edit::Write(at as usize, data.into()))
        }
    }
}

/// Saves a note, or removes it if it exists. A failure puts the name out of use.
async fn change_note(process: &mut Process, service: &Service) -> Exit<()> {
    let name = *process.prng.pick(&NOTES);
    let before = service.expected.borrow_mut().remove(name);
    let after = match before {
        Some(Some(_)) => process.unlink(service.directory, name).await.map(|()| None)?,
        Some(None) => {
            let content = record(process.round.next_number(), 4);
            process.save(service.directory, name, content.clone()).await.map(|()| Some(content.into()))?
        }
        None => return Ok(()),
    };
    service.expected.borrow_mut().insert(name, after);
    Ok(())
}
