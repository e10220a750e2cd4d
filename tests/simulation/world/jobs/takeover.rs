//! A service appends to a log. When its host falls silent, another host takes the log over. If the first host has been
//! fenced by then, it is a zombie, and none of its records may follow the successor's.

use super::log::{Appends, LOG};
use super::process::{APPEND, Exit, Process, Start, Stop, name};
use super::round::Stage;
use bytes::Bytes;
use holdfast_client_core::Call;
use holdfast_types::InodeId;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

const LOCK: &str = "lock";
/// About the time that a resume takes.
const RESUME_US: u64 = 25_000;

/// How the successor takes over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    /// It has not written before.
    Appends,
    /// It has been appending too, and breaks the service's `mkdir` lock.
    BreaksLock,
    /// It reads the log, and appends only while the service's mount resumes. Either host may win.
    Hesitates,
}

pub(super) async fn run(process: &mut Process, directory: InodeId) -> Exit<()> {
    process.save(directory, LOG, Bytes::new()).await?;
    let (first, second) = (process.round.cast[0], process.round.cast[1]);
    let way = *process.prng.pick(&[Way::Appends, Way::BreaksLock, Way::Hesitates]);
    let (writers, start) = if way == Way::BreaksLock { (2, Start::Early) } else { (1, Start::Late) };
    let appends = Appends::new(writers);
    let log = appends.clone();
    let service = async move |process: &mut Process| {
        if way == Way::BreaksLock {
            process.mkdir(directory, LOCK).await?;
            process.call(Call::SyncAll).await?;
        }
        log.keep_appending(process, directory, false).await
    };
    process.spawn(first, Start::Early, service).await;

    let last_record = Rc::new(Cell::new(None));
    let (log, found) = (appends.clone(), last_record.clone());
    let successor = async move |process: &mut Process| {
        found.set(take_over(process, directory, &log, way).await?);
        Ok(())
    };
    process.spawn(second, start, successor).await;

    process.await_audit().await?;
    let content = process.load(directory, LOG).await?;
    if last_record.take().is_some_and(|record| !content.ends_with(&record)) {
        return Err(Stop::Wrong(format!("host {first} has changed a log after host {second} took it over: {way:?}")));
    }
    appends.check(process, &content)
}

/// Returns the successor's record if it has replaced a fenced host.
async fn take_over(process: &mut Process, directory: InodeId, log: &Appends, way: Way) -> Exit<Option<Bytes>> {
    let first = process.round.cast[0];
    if way == Way::Hesitates {
        process.load(directory, LOG).await?;
        process.until(move |round| round.hosts[first].has_returned.get()).await;
        let delay = Duration::from_micros(process.prng.below(RESUME_US));
        process.sleep(delay).await;
    }
    let file = process.open(directory, LOG, APPEND).await?;
    if way == Way::BreaksLock {
        while log.step(process).await && process.round.stage.get() < Stage::Disturbed {
            log.append(process, file, 2, false).await?;
        }
        process.call(Call::RemoveDirectory { parent: directory, name: name(LOCK), found: None }).await?;
        process.mkdir(directory, LOCK).await?;
    }
    let record = log.append(process, file, 2, true).await?;
    let old = &process.round.hosts[first];
    Ok((old.was_fenced.get() && !old.has_returned.get()).then_some(record))
}
