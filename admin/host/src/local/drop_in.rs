//! The text of `disks.conf`, the systemd drop-in that lets a server write to its host's data disks.
//!
//! * It names no disk, because systemd does not start a unit if a path in `ReadWritePaths=` fails. Releases up to 0.4.0
//!   wrote such a line for each disk.
//! * It sets `ProtectSystem=` even where the unit does, so that it also works with the stricter unit of those releases:
//!   after a rollback, or an upgrade of only the binary.
//! * The operator's own lines stay.

use std::path::{Path, PathBuf};

/// The values of `ProtectSystem=`, from the weakest, each with what it makes read-only besides the earlier ones.
const LEVELS: [(&str, &[&str]); 3] = [("no", &[]), ("yes", &["/usr", "/boot", "/efi"]), ("full", &["/etc"])];
/// The unit lets a node write to its directory below this one.
const OWN: &str = holdfast_args::DIRECTORY_DEFAULT;

/// A drop-in as it was found.
pub struct DropIn<'a>(pub &'a str);

impl DropIn<'_> {
    /// Whether a node that has started with it can write to a disk.
    pub fn allows(&self, disk: &Path) -> bool {
        self.named().any(|named| named == disk) || self.level().is_some_and(|level| level <= level_for(disk))
    }

    /// The text that allows these disks and the named ones, without naming any. `None` if nothing must change.
    pub fn mended(&self, disks: &[PathBuf]) -> Option<String> {
        let needed = self.named().chain(disks.iter().cloned()).map(|disk| level_for(&disk)).min()?;
        let mut lines: Vec<&str> = self.0.lines().filter(|line| named_by(line).is_none()).collect();
        let setting = format!("ProtectSystem={}", LEVELS[needed].0);
        if self.level().is_none_or(|level| level > needed) {
            if lines.iter().rfind(|line| line.starts_with('[')) != Some(&"[Service]") {
                lines.push("[Service]");
            }
            lines.push(&setting);
        }
        Some(lines.join("\n") + "\n").filter(|text| text != self.0)
    }

    fn named(&self) -> impl Iterator<Item = PathBuf> {
        self.0.lines().filter_map(named_by)
    }

    /// The position in `LEVELS` of the setting that counts.
    fn level(&self) -> Option<usize> {
        let value = self.0.lines().rev().find_map(|line| line.strip_prefix("ProtectSystem="))?;
        LEVELS.iter().position(|(name, _)| *name == value)
    }
}

/// The disk in a line that an earlier release wrote.
fn named_by(line: &str) -> Option<PathBuf> {
    let path = line.strip_prefix("ReadWritePaths=\"-")?.strip_suffix('"')?;
    (!path.contains('"')).then(|| path.replace("%%", "%").into())
}

/// The position in `LEVELS` of the strongest setting that leaves a disk writable.
fn level_for(disk: &Path) -> usize {
    let is_own = disk.strip_prefix(OWN).is_ok_and(|below| below.to_string_lossy().starts_with("storage-"));
    let protects = |(_, tops): &(&str, &[&str])| !is_own && tops.iter().any(|top| disk.starts_with(top));
    LEVELS.iter().position(protects).unwrap_or(LEVELS.len()) - 1
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mended(text: &str, disks: &[&str]) -> Option<String> {
        DropIn(text).mended(&disks.iter().map(PathBuf::from).collect::<Vec<_>>())
    }

    #[test]
    fn a_released_drop_in_loses_its_disks_and_keeps_the_operators_lines() {
        let old =
            "[Service]\nReadWritePaths=\"-/srv/a 100%%/x\"\nNice=5\nReadWritePaths=/mine\n[Unit]\nAfter=b.mount\n";
        let new = mended(old, &[]).unwrap();
        assert_eq!(
            new,
            "[Service]\nNice=5\nReadWritePaths=/mine\n[Unit]\nAfter=b.mount\n[Service]\nProtectSystem=full\n"
        );
        assert_eq!((mended(&new, &[]), mended(&new, &["/srv/b"])), (None, None));
        assert!(DropIn(old).allows(Path::new("/srv/a 100%/x")) && !DropIn(old).allows(Path::new("/srv/b")));
        assert!(DropIn(&new).allows(Path::new("/srv/b")) && !DropIn(&new).allows(Path::new("/usr/local/b")));
    }

    #[test]
    fn the_system_stays_as_protected_as_the_disks_allow() {
        for (disk, level) in
            [("/srv/a", "full"), ("/etc/holdfast/storage-1/data", "full"), ("/etc/data", "yes"), ("/usr/local/a", "no")]
        {
            assert_eq!(mended("", &["/mnt/b", disk]), Some(format!("[Service]\nProtectSystem={level}\n")), "{disk}");
        }
        assert_eq!(mended("", &[]), None);
    }
}
