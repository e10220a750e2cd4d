//! A program that only looks at the service's files, as `du` or `tail -f` does. It recalls the owner's leases, and
//! fences a silent owner that still has one. A file that it keeps open gets no delegation.

use super::{NOTES, OTHER, TARGET};
use crate::jobs::process::{Exit, Process, READ, Stop};
use holdfast_client_core::{Call, ClientError};
use holdfast_types::InodeId;
use holdfast_wire::namespace::NamespaceError::{NotFound, Stale};

pub(super) async fn run(process: &mut Process, directory: InodeId) -> Exit<()> {
    let mut looks_left = *process.prng.pick(&[1, 6, u64::MAX, u64::MAX]);
    if process.prng.chance(1, 3) {
        let name = *process.prng.pick(&[TARGET, OTHER]);
        unless_removed(process.open(directory, name, READ).await)?;
    }
    while looks_left > 0 && process.step().await {
        looks_left -= 1;
        unless_removed(look(process, directory).await)?;
    }
    Ok(())
}

async fn look(process: &mut Process, directory: InodeId) -> Exit<()> {
    let name = *process.prng.pick(&[TARGET, TARGET, OTHER, NOTES[0]]);
    match process.prng.below(4) {
        0 => process.list(directory).await.map(drop),
        1 => process.load(directory, name).await.map(drop),
        2 => process.lookup(directory, name).await.map(drop),
        _ => {
            for entry in process.list(directory).await? {
                process.call(Call::GetAttributes { inode: entry.inode }).await?;
            }
            Ok(())
        }
    }
}

/// Another host may remove a file at any moment, also between its lookup and its use.
fn unless_removed<T>(result: Exit<T>) -> Exit<()> {
    match result {
        Err(Stop::Failed { error: ClientError::Namespace(NotFound | Stale) | ClientError::Stale, .. }) => Ok(()),
        other => other.map(drop),
    }
}
