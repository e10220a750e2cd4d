//! Finds and runs other programs with a timeout.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

/// The `holdfast` binary under test: `$HOLDFAST_BIN`, or the one built beside this test program.
///
/// # Errors
/// When there is none.
pub fn holdfast() -> Result<PathBuf> {
    if let Some(path) = std::env::var_os("HOLDFAST_BIN") {
        return Ok(path.into());
    }
    let beside = target_folder()?.join("release/examples/holdfast");
    ensure!(beside.is_file(), "the holdfast binary is not built (cargo xtask test --only build)");
    Ok(beside)
}

/// Cargo's target folder. How deep a program lies below its profile's folder is up to cargo.
///
/// # Errors
/// When this program has been moved out of it.
pub fn target_folder() -> Result<PathBuf> {
    let here = std::env::current_exe()?;
    let profile = here.ancestors().find(|folder| folder.ends_with("release") || folder.ends_with("debug"));
    let target = profile.and_then(Path::parent);
    Ok(target.with_context(|| format!("{} is not in cargo's target folder", here.display()))?.into())
}

/// The fault-injection build of the binary: `$HOLDFAST_FAULTS_BIN`, or the one beside [`holdfast`].
///
/// # Errors
/// When there is none.
pub fn holdfast_with_faults() -> Result<PathBuf> {
    let path = match std::env::var_os("HOLDFAST_FAULTS_BIN") {
        Some(path) => path.into(),
        None => holdfast()?.with_file_name("holdfast-faults"),
    };
    if path.is_file() {
        return Ok(path);
    }
    bail!("{} is not built (cargo xtask test --only build)", path.display())
}

/// The repository this test belongs to.
pub fn repository() -> PathBuf {
    let package =
        std::env::var_os("CARGO_MANIFEST_DIR").map_or_else(|| PathBuf::from(env!("CARGO_MANIFEST_DIR")), PathBuf::from);
    package.parent().map_or(package.clone(), Path::to_path_buf)
}

/// Locates `program`, also in the system folders and in those of every PostgreSQL version.
pub fn find(program: &str) -> Option<PathBuf> {
    let path = std::env::var("PATH").unwrap_or_default();
    let mut folders: Vec<PathBuf> = path.split(':').map(PathBuf::from).collect();
    folders.extend(["/usr/sbin", "/sbin", "/usr/local/sbin"].map(PathBuf::from));
    if let Ok(versions) = std::fs::read_dir("/usr/lib/postgresql") {
        // Prefer Debian's programs: a wrapper of the same name elsewhere on the path may not run as another user.
        folders.splice(0..0, versions.flatten().map(|version| version.path().join("bin")));
    }
    folders.into_iter().map(|folder| folder.join(program)).find(|path| path.is_file())
}

/// The result of a finished program.
#[derive(Debug)]
pub struct Said {
    /// Exit status 0.
    pub success: bool,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

/// Runs `program` to completion.
///
/// # Errors
/// When it cannot start or exceeds `limit`. On a timeout, it and its children are killed.
pub fn run(program: &mut Command, limit: Duration) -> Result<Said> {
    let shown = format!("{program:?}");
    // Files, not pipes: a full pipe would stop the program, and a daemon it leaves behind would keep a pipe open.
    let mut stdout = tempfile::tempfile()?;
    let mut stderr = tempfile::tempfile()?;
    let mut child = program
        .stdin(Stdio::null())
        .stdout(stdout.try_clone()?)
        .stderr(stderr.try_clone()?)
        .process_group(0)
        .spawn()
        .with_context(|| format!("cannot start {shown}"))?;
    let started = Instant::now();
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if started.elapsed() > limit {
            if let Some(group) = rustix::process::Pid::from_raw(child.id().cast_signed()) {
                let _ = rustix::process::kill_process_group(group, rustix::process::Signal::KILL);
            }
            // Do not wait for it: it may be stuck forever in a hung file system.
            bail!(
                "{shown} did not end within {} s; its output: {}{}",
                limit.as_secs(),
                read(&mut stdout)?,
                read(&mut stderr)?
            );
        }
        std::thread::sleep(Duration::from_millis(5));
    };
    Ok(Said { success: status.success(), stdout: read(&mut stdout)?, stderr: read(&mut stderr)? })
}

fn read(file: &mut std::fs::File) -> Result<String> {
    use std::io::{Read, Seek};
    let mut bytes = Vec::new();
    file.rewind()?;
    file.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Runs a program that must succeed. Returns its standard output.
///
/// # Errors
/// With all its output, when it fails or exceeds `limit`.
pub fn must(program: &mut Command, limit: Duration) -> Result<String> {
    let shown = format!("{program:?}");
    let said = run(program, limit)?;
    if !said.success {
        bail!("{shown} failed:\n{}{}", said.stdout, said.stderr);
    }
    Ok(said.stdout)
}

/// Runs a line of bash that must succeed (with `-e -o pipefail`). Returns its standard output.
///
/// # Errors
/// As [`must`].
pub fn shell(line: &str, limit: Duration) -> Result<String> {
    must(Command::new("bash").args(["-e", "-o", "pipefail", "-c", line]).env("PATH", system_path()), limit)
}

/// The path with the folders that hold mkfs, ip and losetup, which an ordinary shell may lack.
pub fn system_path() -> String {
    format!("{}:/usr/local/sbin:/usr/sbin:/sbin", std::env::var("PATH").unwrap_or_default())
}

/// Quotes `text` as one shell word.
pub fn quote(text: impl AsRef<Path>) -> String {
    format!("'{}'", text.as_ref().to_string_lossy().replace('\'', "'\\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timed_out_program_is_killed_and_named() {
        let error = run(Command::new("sleep").arg("30"), Duration::from_millis(50))
            .expect_err("the program outlasts the timeout");
        assert!(error.to_string().contains("sleep"), "{error}");
    }

    #[test]
    fn a_failing_command_reports_its_output() {
        let error = shell("echo before; false; echo after", Duration::from_secs(10)).expect_err("false fails");
        assert!(error.to_string().contains("before") && !error.to_string().contains("after\n"), "{error}");
    }

    #[test]
    fn a_quoted_word_survives_the_shell() {
        let odd = "it's $HOME `x` \"y\"";
        let said = shell(&format!("printf %s {}", quote(odd)), Duration::from_secs(10)).expect("printf works");
        assert_eq!(said, odd);
    }
}
