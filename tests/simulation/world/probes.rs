//! Counts the seeds in which each [probed check](holdfast_types::probes) fires.
//!
//! A probe that never fires leaves no trace in a run, so the list of all probes comes from the cores' source.

use holdfast_types::probes::Fired;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

const CORES: [&str; 3] = ["client/core", "metadata/core", "storage-node/core"];

struct Probe {
    /// Its file and line.
    place: String,
    seeds: u64,
}

/// All probes, by name.
pub struct Probes(BTreeMap<String, Probe>);

impl Probes {
    /// Finds the probes in the source tree from which the simulator was built.
    ///
    /// # Errors
    /// The source cannot be read, or two probes have one name.
    pub fn find() -> io::Result<Self> {
        let root = Self::root();
        let mut probes = Self(BTreeMap::new());
        CORES.iter().try_for_each(|core| probes.search(&root, &Path::new(core).join("src")))?;
        Ok(probes)
    }

    /// The source tree from which the simulator was built.
    pub fn root() -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
    }

    fn search(&mut self, root: &Path, directory: &Path) -> io::Result<()> {
        for entry in fs::read_dir(root.join(directory))? {
            let entry = entry?;
            let path = directory.join(entry.file_name());
            if entry.file_type()?.is_dir() {
                self.search(root, &path)?;
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                self.scan(&path, &fs::read_to_string(entry.path())?)?;
            }
        }
        Ok(())
    }

    fn scan(&mut self, path: &Path, source: &str) -> io::Result<()> {
        for (at, _) in source.match_indices("check!(") {
            let name = source[at..].split('"').nth(1).unwrap_or_default();
            let place = format!("{}:{}", path.display(), source[..=at].lines().count());
            if let Some(other) = self.0.insert(name.into(), Probe { place, seeds: 0 }) {
                return Err(io::Error::other(format!("{}: another probe is named {name:?}; rename one", other.place)));
            }
        }
        Ok(())
    }

    /// Each check that `noticed_by.txt` lists, with the unit test that notices its removal.
    pub fn unit_tests() -> impl Iterator<Item = (&'static str, &'static str)> {
        include_str!("../noticed_by.txt")
            .lines()
            .filter(|line| !line.starts_with('#'))
            .filter_map(|line| line.split_once(" = "))
    }

    /// The names of all probed checks.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// The folder of the crate that has a check.
    ///
    /// # Panics
    /// There is no such check.
    pub fn core_of(&self, name: &str) -> &'static str {
        CORES.into_iter().find(|core| self.0[name].place.starts_with(core)).expect("only the cores are searched")
    }

    /// Counts the probes of one seed.
    pub fn add(&mut self, fired: &Fired) {
        for (name, probe) in &mut self.0 {
            probe.seeds += u64::from(fired.contains_key(name.as_str()));
        }
    }

    /// The seeds in which a probe has fired, or `None` if there is no such probe.
    pub fn seeds(&self, name: &str) -> Option<u64> {
        self.0.get(name).map(|probe| probe.seeds)
    }
}

impl fmt::Display for Probes {
    /// Lists the probes, the rarest last, and then the share that has fired.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut probes: Vec<_> = self.0.iter().collect();
        probes.sort_by_key(|(_, probe)| (std::cmp::Reverse(probe.seeds), &probe.place));
        for (name, Probe { place, seeds }) in probes {
            let count = if *seeds == 0 { "never".into() } else { format!("{seeds} seeds") };
            writeln!(f, "{count:>12}  {name} ({place})")?;
        }
        for (label, prefix) in CORES.map(|core| (core, core)).into_iter().chain([("all cores", "")]) {
            let own = || self.0.values().filter(|probe| probe.place.starts_with(prefix));
            let (fired, all) = (own().filter(|probe| probe.seeds > 0).count(), own().count());
            writeln!(f, "{fired:>12}  of {all} probes fired in {label} ({}%)", 100 * fired / all.max(1))?;
        }
        Ok(())
    }
}
