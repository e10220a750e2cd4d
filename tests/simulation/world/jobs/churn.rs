//! Several programs on each host create, open, change, lock, run and remove the same file without any coordination.
//!
//! It aims at the checks that order calls on one inode. The namespace model and the cores' assertions judge it.

use super::process::{APPEND, Exit, File, Process, READ, Start, Stop, WRITE, unless};
use crate::appends::record;
use holdfast_client_core::{Call, ClientError};
use holdfast_types::InodeId;
use holdfast_wire::lock::{Lock, LockKind, LockSpace};
use holdfast_wire::namespace::NamespaceError::{Exists, NotFound, Stale, TextBusy};

const PROGRAMS_PER_HOST: usize = 3;
const NAMES: [&str; 2] = ["one", "other"];
const OFFSET_MAX: u64 = 10_000;

pub(super) async fn run(process: &mut Process, directory: InodeId) -> Exit<()> {
    let hosts = process.draw_hosts();
    for (host, start) in [(hosts[0], Start::Early), (hosts[1], process.draw_start())] {
        for _ in 0..PROGRAMS_PER_HOST {
            let program = async move |process: &mut Process| {
                while process.step().await {
                    allow_races(visit(process, directory).await)?;
                }
                Ok(())
            };
            process.spawn(host, start, program).await;
        }
    }
    process.await_audit().await
}

/// Ignores the errors of a call that another program has overtaken.
fn allow_races(result: Exit<()>) -> Exit<()> {
    match result {
        Err(Stop::Failed {
            error: ClientError::Stale | ClientError::Namespace(Exists | NotFound | Stale | TextBusy),
            ..
        }) => Ok(()),
        other => other,
    }
}

async fn visit(process: &mut Process, directory: InodeId) -> Exit<()> {
    let name = *process.prng.pick(&NAMES);
    match process.prng.below(8) {
        0 => process.unlink(directory, name).await,
        1 => process.rename(directory, NAMES[0], NAMES[1]).await,
        2 => {
            let file = process.open(directory, name, READ).await?;
            let result = process.call(Call::Execute { handle: file.handle }).await;
            result.and(process.close(file).await)
        }
        _ => {
            let mode = *process.prng.pick(&[WRITE, APPEND]);
            let file = match unless(NotFound, process.open(directory, name, mode).await)? {
                Some(file) => file,
                None => process.create(directory, name).await?,
            };
            for _ in 0..process.prng.below(6) {
                allow_races(change(process, file).await)?;
            }
            process.close(file).await
        }
    }
}

async fn change(process: &mut Process, file: File) -> Exit<()> {
    let (offset, number) = (process.prng.below(OFFSET_MAX), process.round.next_number());
    match process.prng.below(8) {
        0 => process.truncate(file, 0).await,
        1 => process.truncate(file, offset).await,
        2 => {
            let handle = file.handle;
            process
                .call(Call::Copy { source: handle, source_offset: 0, handle, offset: OFFSET_MAX, length: offset })
                .await
                .map(drop)
        }
        3 => {
            let kind = Some(LockKind::Exclusive);
            process
                .lock(file, Lock { space: LockSpace::Range, owner: number, pid: 1, start: 0, end: 0, kind }, true)
                .await?;
            process.unlock().await
        }
        _ => process.write(file, offset, record(number, 20)).await,
    }
}
