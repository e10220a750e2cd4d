//! The format number of a data directory and of a backup's rows. It follows the feature level.
//!
//! | feature level | format |
//! | --- | --- |
//! | 1 | 11 |
//! | 2 | 12 |
//! | 3 | 13 |
//! | 4 | 14 |
//! | 5 | 15 |
//! | 6 | 16 |
//!
//! A directory keeps its format until the upgrade is finalized, so the previous release can still open it. Afterwards
//! that release refuses it by its number. Each level only adds rows and commands, so a migration is one
//! atomic rename of `IDENTITY`. A crash before the rename loses nothing: the next start repeats it.

use holdfast_wire::level::Level;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::watch;

/// Format of release 0.1.0: the oldest that this build reads.
pub const OLDEST: u32 = 11;
/// The newest format that this build reads.
pub const NEWEST: u32 = of_level(Level::NEWEST);

/// Pause before a failed migration is tried again.
const RETRY: Duration = Duration::from_secs(5);

/// The format of data that was written at a feature level.
pub const fn of_level(level: Level) -> u32 {
    OLDEST + level.0 - 1
}

/// Splits the text of `IDENTITY` into its format and the rest.
pub(crate) fn split(identity: &str) -> Option<(u32, &str)> {
    let (format, rest) = identity.strip_prefix("format ")?.split_once(' ')?;
    Some((format.parse().ok()?, rest))
}

/// Raises the format of a directory to that of `level`, durably. Never lowers it.
pub(crate) fn migrate(data: &Path, level: Level) -> std::io::Result<()> {
    let identity = std::fs::read_to_string(data.join("IDENTITY"))?;
    let (found, rest) = split(&identity).ok_or_else(|| std::io::Error::other("IDENTITY names no format"))?;
    let wanted = of_level(level);
    if found < wanted {
        write_identity(data, &format!("format {wanted} {rest}"))?;
        tracing::info!(%level, format = wanted, "the data directory now has the format of the cluster's feature level");
    }
    Ok(())
}

/// Keeps the format of a directory at the level that its server has applied, until the server ends.
pub(crate) async fn follow(data: PathBuf, mut levels: watch::Receiver<Level>) {
    loop {
        let path = data.clone();
        let level = *levels.borrow_and_update();
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || migrate(&path, level)).await {
            tracing::warn!(%error, data = %data.display(), "cannot record the feature level in IDENTITY; retrying");
            tokio::time::sleep(RETRY).await;
        } else if levels.changed().await.is_err() {
            return;
        }
    }
}

pub(crate) fn write_identity(path: &Path, text: &str) -> std::io::Result<()> {
    holdfast_durable::replace(&path.join("IDENTITY"), text.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_follows_the_level_and_never_falls() {
        let data = tempfile::tempdir().unwrap();
        let identity = || std::fs::read_to_string(data.path().join("IDENTITY")).unwrap();
        write_identity(data.path(), "format 11 cluster c metadata 1 life 07\n").unwrap();
        migrate(data.path(), Level::V1).unwrap();
        assert_eq!(identity(), "format 11 cluster c metadata 1 life 07\n");
        // What a crash before the rename leaves.
        std::fs::write(data.path().join("IDENTITY.new"), "format 12 clu").unwrap();
        migrate(data.path(), Level(2)).unwrap();
        migrate(data.path(), Level::V1).unwrap();
        assert_eq!(identity(), "format 12 cluster c metadata 1 life 07\n");
        migrate(data.path(), Level(3)).unwrap();
        assert_eq!(identity(), "format 13 cluster c metadata 1 life 07\n");
    }
}
