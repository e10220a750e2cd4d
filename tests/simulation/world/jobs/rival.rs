//! A program keeps overwriting and closing a file until its host falls silent. Another host overwrites the file just as the first
//! one resumes. That write is the later one, so no replay may undo it.

use super::process::{Exit, Process, Start, Stop, WRITE};
use super::round::{Round, Stage};
use crate::appends::record;
use holdfast_types::InodeId;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

const FILE: &str = "state";
/// Longer than a resume takes, and shorter than the wait for a replay whose first request is lost.
const DELAY_US_MAX: u64 = 200_000;

pub(super) async fn run(process: &mut Process, directory: InodeId) -> Exit<()> {
    process.save(directory, FILE, record(0, 1)).await?;
    let (first, second) = (process.round.cast[0], process.round.cast[1]);

    let is_writing = Rc::new(Cell::new(false));
    let writes = is_writing.clone();
    let owner = async move |process: &mut Process| {
        // Recent read leases of other hosts would keep the write lease away.
        process.sleep(Duration::from_millis(300)).await;
        while process.step().await {
            if process.round.stage.get() < Stage::Disturbed {
                // The rival need not wait for a mount that has closed the file.
                writes.set(true);
                let file = process.open(directory, FILE, WRITE).await?;
                process.write(file, 0, record(process.round.next_number(), 1)).await?;
                process.close(file).await?;
                writes.set(false);
            }
        }
        Ok(())
    };
    process.spawn(first, Start::Early, owner).await;

    let last_write = Rc::new(Cell::new(None));
    let written = last_write.clone();
    let rival = async move |process: &mut Process| {
        // This read has the silent host fenced.
        process.load(directory, FILE).await?;
        let has_resumed = move |round: &Round| {
            let host = &round.hosts[first];
            (host.has_returned.get() && !host.is_fenced.get()) || round.stage.get() >= Stage::Stopping
        };
        process.until(has_resumed).await;
        let delay = Duration::from_micros(process.prng.below(DELAY_US_MAX));
        process.sleep(delay).await;
        let is_last = !is_writing.get();
        let data = record(process.round.next_number(), 1);
        let file = process.open(directory, FILE, WRITE).await?;
        process.write(file, 0, data.clone()).await?;
        process.fsync(file).await?;
        written.set(is_last.then_some(data));
        process.close(file).await
    };
    process.spawn(second, Start::Late, rival).await;

    process.await_audit().await?;
    let content = process.load(directory, FILE).await?;
    if last_write.take().is_some_and(|data| data != content) {
        return Err(Stop::Wrong(format!("an earlier write of host {first} has undone one of host {second}")));
    }
    Ok(())
}
