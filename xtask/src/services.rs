//! The machine's services that start at boot. A test run fails if it adds one.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The links that enable a service: systemd's `TARGET.wants/UNIT`, and System V's `rcN.d/SNNSERVICE`.
#[derive(Debug)]
pub struct Enabled {
    etc: PathBuf,
    links: BTreeSet<PathBuf>,
}

impl Enabled {
    /// Reads them from the machine's `/etc`.
    pub fn read(etc: &Path) -> Self {
        let wants =
            entries(&etc.join("systemd/system"), |name| name.ends_with(".wants") || name.ends_with(".requires"));
        let units = wants.iter().flat_map(|folder| entries(folder, |_| true));
        let levels = entries(etc, |name| name.starts_with("rc") && name.ends_with(".d"));
        let scripts = levels.iter().flat_map(|folder| entries(folder, |name| name.starts_with('S')));
        Self { etc: etc.to_owned(), links: units.chain(scripts).collect() }
    }

    /// The links that have appeared since [`Enabled::read`].
    pub fn added(&self) -> Vec<PathBuf> {
        Self::read(&self.etc).links.difference(&self.links).cloned().collect()
    }
}

/// The entries of `folder` with a wanted name. A machine may lack either init system, so a missing folder is empty.
fn entries(folder: &Path, is_wanted: fn(&str) -> bool) -> Vec<PathBuf> {
    let all = std::fs::read_dir(folder).into_iter().flatten().flatten();
    all.filter(|entry| is_wanted(&entry.file_name().to_string_lossy())).map(|entry| entry.path()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_newly_enabled_service_is_reported() {
        let etc = tempfile::tempdir().expect("a folder");
        let add = |name: &str| {
            let path = etc.path().join(name);
            std::fs::create_dir_all(path.parent().expect("a folder")).expect("created");
            std::os::unix::fs::symlink("elsewhere", &path).expect("linked");
            path
        };
        add("systemd/system/multi-user.target.wants/old.service");
        let before = Enabled::read(etc.path());
        add("rc2.d/K01disabled");
        let new = [add("rc2.d/S01smbd"), add("systemd/system/sockets.target.wants/docker.socket")];
        assert_eq!(before.added(), new);
    }
}
