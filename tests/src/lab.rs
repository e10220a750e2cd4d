//! A cluster that a test uses as an operator does: with admin command lines, and scripts in mounts.

use std::ops::{Deref, DerefMut};
use std::path::PathBuf;
use std::time::Duration;

use serde_json::Value;

use crate::command::{quote, shell};
use crate::mount::Wanted;
use crate::{Cluster, Options};

/// The timeout of each script.
const LIMIT: Duration = Duration::from_secs(600);

/// A cluster whose methods panic if a step fails. Command lines are split at spaces.
#[derive(Debug)]
pub struct Lab(Cluster);

impl Lab {
    /// Starts a cluster with few groups, and up to three replicas.
    pub fn start(metadata: u32, storage: u32) -> Self {
        Self::with(&Options { metadata, storage, replicas: storage.min(3), groups: Some(8), ..Options::default() })
    }

    /// Starts any cluster.
    pub fn with(options: &Options) -> Self {
        Self(Cluster::start(options).expect("a healthy cluster"))
    }

    /// The output of an admin command that must succeed.
    pub fn run(&self, line: &str) -> String {
        self.admin(&line.split(' ').collect::<Vec<_>>()).expect(line)
    }

    /// The same with `--json`.
    pub fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.run(&format!("{line} --json"))).expect("JSON")
    }

    /// One text field of each entry that a listing prints.
    pub fn column(&self, line: &str, field: &str) -> Vec<String> {
        let text = |entry: &Value| entry[field].as_str().expect(field).to_owned();
        self.json(line).as_array().expect("a list").iter().map(text).collect()
    }

    /// Asserts that an admin command fails, and that its error has this text.
    pub fn refuses(&self, line: &str, text: &str) {
        let error = format!("{:#}", self.admin(&line.split(' ').collect::<Vec<_>>()).expect_err(line));
        assert!(error.contains(text), "{line}: {error}");
    }

    /// Mounts a volume or a snapshot. Returns the mount's number and its path.
    pub fn attach(&mut self, volume: &str, options: &str) -> (usize, PathBuf) {
        let number = self.prepare_mount_of(&Wanted { volume, options, ..Wanted::default() }).expect("prepared");
        self.mounted(number).restart().expect(volume);
        (number, self.mounted(number).path().into())
    }

    /// Unmounts.
    pub fn detach(&mut self, number: usize) {
        self.mounted(number).unmount().expect("unmounts");
    }

    /// The output of a script in a mount. Any command that fails ends it.
    pub fn script(&mut self, number: usize, script: &str) -> String {
        shell(&format!("set -e; cd {}; {script}", quote(self.mounted(number).path())), LIMIT).expect(script)
    }

    /// The same in a mount that is made for it.
    pub fn within(&mut self, volume: &str, script: &str) -> String {
        let (number, _) = self.attach(volume, "");
        let said = self.script(number, script);
        self.detach(number);
        said
    }
}

impl Deref for Lab {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.0
    }
}

impl DerefMut for Lab {
    fn deref_mut(&mut self) -> &mut Cluster {
        &mut self.0
    }
}
