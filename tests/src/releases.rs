//! The table of earlier releases, `tests/compat/releases.txt`.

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
