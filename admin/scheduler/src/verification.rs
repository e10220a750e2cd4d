//! Verifies all backups of a target. Damage is a failed run, so it stays a finding until a retry finds it repaired.

use anyhow::{Result, bail};
use holdfast_args::terminal::error::format_chain;
use holdfast_backup::{BackupId, Control, Repository};
use holdfast_wire::scheduler::Outcome;

const REMEDY: &str = "See `holdfast backup verify URL`. A new backup repairs what its volume still has; remove the \
                      other damaged backups with `holdfast backup prune URL ID`";

pub async fn run(repository: &Repository, control: &Control) -> Outcome {
    verify(repository, control).await.map_or_else(|error| Outcome::Failed(format_chain(&error)), |()| Outcome::Done)
}

async fn verify(repository: &Repository, control: &Control) -> Result<()> {
    let ids: Vec<BackupId> = repository.list().await?.ids().collect();
    // The quick check finds the damage that is known, so a retry does not read all data again.
    for is_quick in [true, false] {
        let verified = repository.verify(&ids, is_quick, control).await?;
        if let Some((id, cause, _)) = verified.damaged.first() {
            bail!("{} of {} backups are damaged, such as {id}: {cause}. {REMEDY}", verified.damaged.len(), ids.len());
        }
        if let Some(object) = verified.to_replace.first() {
            bail!("{object} is damaged or missing. The next backup replaces it");
        }
    }
    Ok(())
}
