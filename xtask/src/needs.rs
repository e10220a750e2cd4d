//! What the tests use besides Rust, and how it gets here.
//!
//! As root on Debian, what is missing is installed; elsewhere it is named in one line to paste, and the tests that need
//! it say that they cannot run.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Mutex, PoisonError};

use anyhow::{Context as _, Result, bail};

use crate::step::command;
use crate::suites::Context;

/// `(a program that shows the package is there, Debian package)`.
const PROGRAMS: &[(&str, &str)] = &[
    ("fusermount3", "fuse3"),
    ("fio", "fio"),
    ("git", "git"),
    ("rsync", "rsync"),
    ("sqlite3", "sqlite3"),
    ("/usr/lib/postgresql/*/bin/initdb", "postgresql"),
    ("getfattr", "attr"),
    ("getfacl", "acl"),
    ("mkfs.ext4", "e2fsprogs"),
    ("ip", "iproute2"),
    ("nft", "nftables"),
    ("python3", "python3"),
    ("losetup", "mount"),
    ("nsenter", "util-linux"),
    ("dockerd", "docker.io"),
    ("busybox", "busybox-static"),
    ("strace", "strace"),
    ("pgrep", "procps"),
    ("runc", "runc"),
    // The chart's renderer.
    ("go", "golang-go"),
    ("/usr/share/gocode/src/github.com/Masterminds/sprig/doc.go", "golang-github-masterminds-sprig-dev"),
    ("/usr/share/gocode/src/sigs.k8s.io/yaml/yaml.go", "golang-k8s-sigs-yaml-dev"),
];

/// Installs what is missing, or says how.
///
/// # Errors
/// When an installation was tried and failed.
pub fn packages() -> Result<()> {
    let missing: Vec<&str> =
        PROGRAMS.iter().filter(|(program, _)| !present(program)).map(|(_, package)| *package).collect();
    if missing.is_empty() {
        return Ok(());
    }
    let line = format!("apt-get update && apt-get install -y --no-install-recommends {}", missing.join(" "));
    if !rustix::process::geteuid().is_root() || !present("apt-get") {
        println!("Missing: {}. Paste this, as root on Debian 12:\n    {line}", missing.join(", "));
        return Ok(());
    }
    println!("installing {}", missing.join(", "));
    let status = Command::new("sh")
        .args(["-c", &line])
        .env("DEBIAN_FRONTEND", "noninteractive")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .status()
        .context("cannot run apt-get")?;
    if !status.success() {
        bail!("the installation failed; by hand: {line}");
    }
    Ok(())
}

/// Whether `program` is on the path (the usual system folders included), or a file when it begins with `/`; one `*` may
/// stand for one folder.
pub fn present(program: &str) -> bool {
    if let Some((before, after)) = program.split_once('*') {
        let Ok(folders) = std::fs::read_dir(before) else { return false };
        return folders.flatten().any(|folder| folder.path().join(after.trim_start_matches('/')).exists());
    }
    if program.starts_with('/') {
        return Path::new(program).exists();
    }
    let path = std::env::var("PATH").unwrap_or_default();
    path.split(':')
        .chain(["/usr/sbin", "/sbin", "/usr/local/sbin"])
        .any(|folder| Path::new(folder).join(program).is_file())
}

/// Where cargo-installed tools live; kept between runs in the target folder.
pub fn tools(target: &Path) -> PathBuf {
    target.join("tools")
}

/// Takes conda-forge's build of a program unless it is there already, which saves compiling it. Returns the program.
///
/// # Errors
/// When there is no micromamba on this machine, or no such build.
pub fn prebuilt_tool(context: &Context<'_>, (name, version): (&str, &str)) -> Result<PathBuf> {
    let root = std::path::absolute(tools(context.target).join(format!("{name}-{version}")))?;
    let program = root.join("bin").join(name);
    if !program.exists() {
        let mut create = Command::new("micromamba");
        create.args(["create", "--yes", "--channel", "conda-forge", "--prefix"]).arg(&root);
        let said = create.arg(format!("{name}={version}")).output().context("cannot run micromamba")?;
        if !said.status.success() {
            bail!("micromamba has no {name} {version}: {}", String::from_utf8_lossy(&said.stderr));
        }
    }
    Ok(program)
}

/// Builds `krate` at exactly `version` unless it is there already. Returns its program.
///
/// # Errors
/// When cargo cannot build it.
pub fn cargo_tool(context: &Context<'_>, (krate, version): (&str, &str)) -> Result<PathBuf> {
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let root = tools(context.target);
    let program = root.join("bin").join(krate);
    let is_there = || {
        // Cargo's own record of what it installed there.
        let installed = std::fs::read_to_string(root.join(".crates.toml")).unwrap_or_default();
        program.exists() && installed.contains(&format!("\"{krate} {version} "))
    };
    // Another suite may be installing another one, and may take its time.
    if is_there() {
        return Ok(program);
    }
    let _turn = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
    if is_there() {
        return Ok(program);
    }
    println!("installing {krate} {version} into {}", root.display());
    let status = command("cargo", context.yields)
        .args(["install", "--locked", "--quiet", "--force", "--version", version, "--root"])
        .arg(&root)
        .arg(krate)
        // Nobody waits for what they compute, but for them.
        .envs([("CARGO_PROFILE_RELEASE_OPT_LEVEL", "0"), ("CARGO_PROFILE_RELEASE_LTO", "off")])
        // One folder for all tools, so that what they share is compiled once.
        .env("CARGO_TARGET_DIR", context.target.join("tools-build"))
        .stdin(Stdio::null())
        .status()
        .context("cannot run cargo install")?;
    if !status.success() {
        bail!("cargo install {krate} --version {version} failed");
    }
    Ok(program)
}
