//! The table of earlier releases, `tests/compat/releases.txt`.

use crate::command::{repository, target_folder};
use anyhow::{Result, ensure};
use std::path::PathBuf;
use std::process::{Command, Stdio};

/// One line of the table.
#[derive(Clone, Copy, Debug)]
pub struct Release {
    /// Its version, as the changelog has it.
    pub version: &'static str,
    /// Its commit.
    pub commit: &'static str,
    /// Its highest protocol and feature level.
    pub level: u32,
}

impl Release {
    /// Its binary, which is built from git history and kept in the target folder.
    ///
    /// # Errors
    /// When the build fails.
    pub fn program(&self) -> Result<PathBuf> {
        let mut script = Command::new(repository().join("tests/compat/release.sh"));
        let said = script.arg(target_folder()?).arg(self.version).stderr(Stdio::inherit()).output()?;
        ensure!(said.status.success(), "cannot build release {}", self.version);
        Ok(String::from_utf8(said.stdout)?.trim_end().into())
    }
}

/// The release before this one.
///
/// # Panics
/// When the table is empty.
#[must_use]
pub fn previous() -> Release {
    all().pop().expect("the table names a release")
}

/// The earlier releases, oldest first.
///
/// # Panics
/// When a line is malformed.
pub fn all() -> Vec<Release> {
    let release = |line: &'static str| {
        let words: Vec<&'static str> = line.split(' ').collect();
        let [version, commit, level] = words[..] else { panic!("releases.txt has the malformed line {line:?}") };
        Release { version, commit, level: level.parse().expect("a level") }
    };
    include_str!("../compat/releases.txt").lines().filter(|line| !line.starts_with('#')).map(release).collect()
}
