//! Where cargo puts the programs that tests are.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Mutex, PoisonError};

use anyhow::{Context, Result, bail, ensure};
use serde::Deserialize;

use crate::step::command;

/// A test program.
#[derive(Clone, Debug)]
pub struct Program {
    /// The program itself.
    pub path: PathBuf,
    /// The folder of its package, where cargo would start it.
    pub package: PathBuf,
}

/// Test programs of the workspace, built when they are first asked for.
#[derive(Debug, Default)]
pub struct Programs(Mutex<BTreeMap<String, Program>>);

/// A line of `cargo --message-format=json`, as far as it matters here.
#[derive(Deserialize)]
struct Artifact {
    executable: Option<PathBuf>,
    manifest_path: Option<PathBuf>,
    target: Option<Target>,
    profile: Option<Profile>,
}

#[derive(Deserialize)]
struct Target {
    name: String,
}

#[derive(Deserialize)]
struct Profile {
    test: bool,
}

impl Programs {
    /// Builds these, if need be, and notes where they are. One that `yields` gets what others leave of the machine.
    ///
    /// # Errors
    /// When they do not build.
    pub fn build(&self, names: &[&str], yields: bool) -> Result<()> {
        self.build_targets(&names.iter().flat_map(|name| ["--test", name]).collect::<Vec<_>>(), yields)
    }

    /// Builds every one, and says their names; a crate's unit tests have its own.
    ///
    /// # Errors
    /// When they do not build.
    pub fn all(&self, yields: bool) -> Result<Vec<String>> {
        self.build_targets(&["--tests"], yields)?;
        Ok(self.0.lock().unwrap_or_else(PoisonError::into_inner).keys().cloned().collect())
    }

    /// Always with the features of the whole workspace: with those of some packages their dependencies would be compiled again.
    fn build_targets(&self, chosen: &[&str], yields: bool) -> Result<()> {
        let built = command("cargo", yields)
            .args(["test", "--release", "--workspace", "--no-run", "--message-format=json"])
            .args(chosen)
            .stdin(Stdio::null())
            .stderr(Stdio::null())
            .output()
            .context("cannot start cargo")?;
        if !built.status.success() {
            bail!("{} did not build; `cargo test --release --workspace --no-run` says why", chosen.join(" "));
        }
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        for (name, program) in String::from_utf8_lossy(&built.stdout).lines().filter_map(program) {
            let first = known.entry(name.clone()).or_insert_with(|| program.clone());
            ensure!(first.path == program.path, "two test programs are called {name}: one would not be run");
        }
        Ok(())
    }

    /// One of them.
    ///
    /// # Errors
    /// When it does not build, or there is none of this name.
    pub fn find(&self, name: &str, yields: bool) -> Result<Program> {
        let known = || self.0.lock().unwrap_or_else(PoisonError::into_inner).get(name).cloned();
        if let Some(program) = known() {
            return Ok(program);
        }
        self.build(&[name], yields)?;
        known().with_context(|| format!("cargo built no test program {name:?}"))
    }
}

/// The test program that a line tells of.
fn program(line: &str) -> Option<(String, Program)> {
    let artifact: Artifact = serde_json::from_str(line).ok()?;
    let target = artifact.profile.filter(|profile| profile.test).and(artifact.target)?;
    let package = artifact.manifest_path.as_deref().and_then(Path::parent)?.to_path_buf();
    Some((target.name, Program { path: artifact.executable?, package }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_test_program_is_told_from_whatever_else_is_built() {
        let line = |test: bool, executable: &str| {
            format!(
                r#"{{"reason":"compiler-artifact","manifest_path":"/r/tests/Cargo.toml","target":{{"name":"posix"}},"profile":{{"test":{test}}},"executable":{executable}}}"#
            )
        };
        let (name, found) = program(&line(true, r#""/r/target/release/deps/posix-1""#)).expect("a test program");
        assert_eq!(name, "posix");
        assert_eq!((found.path, found.package), ("/r/target/release/deps/posix-1".into(), "/r/tests".into()));
        assert!(program(&line(false, r#""/r/target/release/holdfast""#)).is_none());
        assert!(program(&line(true, "null")).is_none());
        assert!(program(r#"{"reason":"build-finished","success":true}"#).is_none());
    }
}
