//! A program rewrites a file under a lock in a tight loop, so that its mount grants the lock itself and has a write
//! buffered at each unlock. Another host then takes the lock once, which recalls the lease of the lock file.

use super::process::{Exit, Process, READ, Start, Stop, WRITE};
use crate::appends::record;
use bytes::Bytes;
use holdfast_types::InodeId;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

const LOCK: &str = "lock";
const DATA: &str = "data";
/// Shorter than the time after which a mount flushes what preceded an unlock.
const GAP: Duration = Duration::from_millis(4);
/// The owner stops even if the visitor has not had the lock by then.
const SECTIONS_MAX: u64 = 60;

pub(super) async fn run(process: &mut Process, directory: InodeId) -> Exit<()> {
    process.save(directory, LOCK, Bytes::new()).await?;
    process.save(directory, DATA, record(0, 1)).await?;
    let hosts = process.draw_hosts();
    let sections = Rc::new(Cell::new(0));
    let is_over = Rc::new(Cell::new(false));

    let (done, has_visited) = (sections.clone(), is_over.clone());
    let owner = async move |process: &mut Process| {
        // Recent read leases of other hosts would keep the write lease away.
        let rest = Duration::from_millis(process.prng.between(300, 2_000));
        process.sleep(rest).await;
        let lock = process.open(directory, LOCK, READ).await?;
        let data = process.open(directory, DATA, WRITE).await?;
        while !has_visited.get() && done.get() < SECTIONS_MAX {
            process.flock(lock).await?;
            process.write(data, 0, record(done.get() + 1, 1)).await?;
            done.set(done.get() + 1);
            process.unlock().await?;
            process.sleep(GAP).await;
        }
        Ok(())
    };
    process.spawn(hosts[0], Start::Early, owner).await;

    let sections_alone = process.prng.between(6, 12);
    let visitor = async move |process: &mut Process| {
        let done = sections.clone();
        process.until(move |round| done.get() >= sections_alone || round.has_failure()).await;
        let lock = process.open(directory, LOCK, READ).await?;
        process.flock(lock).await?;
        is_over.set(true);
        if process.load(directory, DATA).await? != record(sections.get(), 1) {
            return Err(Stop::Wrong(format!("the lock's next holder misses write {}", sections.get())));
        }
        Ok(())
    };
    process.spawn(hosts[1], Start::Early, visitor).await;
    process.await_audit().await
}
