//! The log file of a background mount or of `up`, which may run for years. It is kept from filling the disk.

use std::fs::{File, Permissions};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;

/// A log above this size is cut to its last quarter. That is days of warnings, at one a second.
const BYTES_MAX: u64 = 64 << 20;
const MODE: u32 = 0o600;
const PAUSE: Duration = Duration::from_mins(1);

/// Opens a log that only its owner can read, in such a way that a process can cut it through its standard error. The
/// lines of earlier mounts stay, because they may be the only report of lost writes.
pub fn open(path: &Path) -> io::Result<File> {
    let log = File::options().read(true).append(true).create(true).mode(MODE).open(path)?;
    // It may be a link to a device.
    if log.metadata()?.is_file() {
        // An earlier release has left it public.
        log.set_permissions(Permissions::from_mode(MODE))?;
        // A mount that keeps failing never lives to do this.
        cut(&log, BYTES_MAX)?;
    }
    Ok(log)
}

/// Keeps a log short, for ever. It must come from [`open`].
pub async fn keep_short(log: impl AsFd) {
    loop {
        tokio::time::sleep(PAUSE).await;
        // On a thread, because a disk that hangs must not keep the supervisor from replacing a worker.
        let copy = log.as_fd().try_clone_to_owned();
        let work = move || cut(&copy?.into(), BYTES_MAX);
        if let Ok(Err(error)) = tokio::task::spawn_blocking(work).await {
            tracing::debug!(%error, "cannot shorten the log");
        }
    }
}

/// Drops the oldest lines of a log that is too long. Lines that are written meanwhile may be lost.
fn cut(mut log: &File, bytes_max: u64) -> io::Result<()> {
    let bytes = log.metadata()?.len();
    if bytes <= bytes_max {
        return Ok(());
    }
    let mut tail = vec![0; (bytes_max / 4) as usize];
    log.read_exact_at(&mut tail, bytes - bytes_max / 4)?;
    let first_line = tail.iter().position(|byte| *byte == b'\n').map_or(0, |end| end + 1);
    log.set_len(0)?;
    log.write_all(&tail[first_line..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_of_an_earlier_mount_is_kept_and_made_private() -> io::Result<()> {
        let earlier = tempfile::NamedTempFile::new()?;
        std::fs::write(&earlier, "a loss\n")?;
        earlier.as_file().set_permissions(Permissions::from_mode(0o644))?;
        writeln!(open(earlier.path())?, "later")?;
        assert_eq!(std::fs::read_to_string(&earlier)?, "a loss\nlater\n");
        assert_eq!(earlier.as_file().metadata()?.permissions().mode() & 0o777, 0o600);
        Ok(())
    }

    #[test]
    fn a_long_log_keeps_its_last_whole_lines() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let path = folder.path().join("log");
        let log = open(&path)?;
        let mut worker = log.try_clone()?;
        (0..10).try_for_each(|number| writeln!(worker, "line {number}"))?;
        cut(&log, 70)?;
        assert_eq!(log.metadata()?.len(), 70);
        cut(&log, 69)?;
        writeln!(worker, "later")?;
        assert_eq!(std::fs::read_to_string(path)?, "line 8\nline 9\nlater\n");
        Ok(())
    }
}
