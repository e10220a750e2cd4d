//! The tools that the tests need besides Rust, and their installation.
//!
//! As root on Debian, `xtask/apt-install` installs the missing packages and leaves their services off. Elsewhere xtask
//! prints a command to paste, and the tests that need them are skipped.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};

/// A program at an exact version.
#[derive(Clone, Copy, Debug)]
pub struct Tool {
    /// The name of both the program and its package.
    pub name: &'static str,
    /// The package's version.
    pub version: &'static str,
}

/// Runs the tests; `.config/nextest.toml` asks for at least this version.
const NEXTEST: Tool = Tool { name: "cargo-nextest", version: "0.9.132" };

const DPKG_DEV: (&str, &str) = ("dpkg-shlibdeps", "dpkg-dev");
const BUSYBOX: (&str, &str) = ("busybox", "busybox-static");
const AUTHORITIES: (&str, &str) = ("/usr/share/ca-certificates/mozilla", "ca-certificates");

/// What the first tier runs: `(a program that shows the package is there, Debian package)`.
const FIRST_TIER_PROGRAMS: &[(&str, &str)] = &[
    ("fusermount3", "fuse3"),
    ("git", "git"),
    ("xz", "xz-utils"),
    ("getfacl", "acl"),
    ("mkfs.ext4", "e2fsprogs"),
    ("ip", "iproute2"),
    ("nft", "nftables"),
    ("python3", "python3"),
    ("losetup", "mount"),
    ("nsenter", "util-linux"),
    ("dockerd", "docker.io"),
    BUSYBOX,
    ("pgrep", "procps"),
];

/// What only the other tests run.
const FURTHER_PROGRAMS: &[(&str, &str)] = &[
    ("fio", "fio"),
    ("rsync", "rsync"),
    ("sqlite3", "sqlite3"),
    ("/usr/lib/postgresql/*/bin/initdb", "postgresql"),
    ("getfattr", "attr"),
    ("openssl", "openssl"),
    ("strace", "strace"),
    ("curl", "curl"),
    ("jq", "jq"),
    ("cc", "gcc"),
    ("runc", "runc"),
    ("podman", "podman"),
    ("chromium", "chromium"),
    ("promtool", "prometheus"),
    ("smbd", "samba"),
    ("smbclient", "smbclient"),
    ("skopeo", "skopeo"),
    AUTHORITIES,
    DPKG_DEV,
];

/// Installs the missing packages, or prints how to.
///
/// # Errors
/// When an installation was tried and failed.
pub fn packages() -> Result<()> {
    install(&[FIRST_TIER_PROGRAMS, FURTHER_PROGRAMS].concat())
}

/// Like [`packages`], for the first tier alone.
///
/// # Errors
/// When an installation was tried and failed.
pub fn first_tier_packages() -> Result<()> {
    install(FIRST_TIER_PROGRAMS)
}

fn install(programs: &[(&str, &str)]) -> Result<()> {
    let missing: Vec<&str> =
        programs.iter().filter(|(program, _)| !present(program)).map(|(_, package)| *package).collect();
    if missing.is_empty() {
        return Ok(());
    }
    let line = format!("apt-get update && xtask/apt-install {}", missing.join(" "));
    if !rustix::process::geteuid().is_root() || !present("apt-get") {
        println!("Missing: {}. Paste this, as root on Debian 12:\n    {line}", missing.join(", "));
        return Ok(());
    }
    println!("installing {}", missing.join(", "));
    let status = Command::new("sh")
        .args(["-c", &line])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .status()
        .context("cannot run apt-get")?;
    if !status.success() {
        bail!("the installation failed; by hand: {line}");
    }
    Ok(())
}

/// Whether `program` is on the path or in the usual system folders. If it begins with `/`, whether that file exists;
/// one `*` may then stand for one folder.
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

/// Where installed tools live; kept between runs in the target folder.
fn tools(target: &Path) -> PathBuf {
    target.join("tools")
}

/// Runs an installer to completion.
fn must(installer: &mut Command) -> Result<()> {
    let said = installer.stdin(Stdio::null()).output().with_context(|| format!("cannot start {installer:?}"))?;
    ensure!(said.status.success(), "{installer:?} failed: {}", String::from_utf8_lossy(&said.stderr));
    Ok(())
}

/// Installs packages from conda-forge into a new environment.
fn conda_create(root: &Path, packages: &str) -> Result<()> {
    ensure!(present("micromamba"), "install micromamba, which fetches {packages} from conda-forge");
    let create = ["create", "--yes", "--channel", "conda-forge", "--prefix"];
    must(Command::new("micromamba").args(create).arg(root).args(packages.split(' ')))
}

/// The machine's cargo-nextest if it is new enough, or else a private installation.
///
/// # Errors
/// As [`tool`].
pub fn nextest(target: &Path) -> Result<PathBuf> {
    let is_usable = must(Command::new(NEXTEST.name).args(["nextest", "show-config", "version"])).is_ok();
    if is_usable { Ok(NEXTEST.name.into()) } else { tool(target, NEXTEST) }
}

/// How many tests this machine can run at a time, by its memory and by whether it can isolate them.
///
/// # Errors
/// When `xtask/isolate` fails.
pub fn capacity() -> Result<String> {
    let said = Command::new("xtask/isolate").arg("capacity").output().context("cannot start xtask/isolate")?;
    ensure!(said.status.success(), "xtask/isolate failed: {}", String::from_utf8_lossy(&said.stderr));
    Ok(String::from_utf8_lossy(&said.stdout).trim().to_owned())
}

/// Installs the tools that build a Debian package, and what goes into the image.
///
/// # Errors
/// When an installation was tried and failed.
pub fn packaging() -> Result<()> {
    install(&[DPKG_DEV, BUSYBOX, AUTHORITIES, ("python3", "python3")])
}

/// Installs what the benchmark of backups needs.
///
/// # Errors
/// When an installation was tried and failed.
pub fn restic() -> Result<()> {
    install(&[("restic", "restic"), ("fusermount3", "fuse3"), ("python3", "python3")])
}

/// What `benches/floors.py` runs.
///
/// # Errors
/// As [`packages`].
pub fn floors() -> Result<()> {
    install(&[("perf", "linux-perf"), ("ip", "iproute2"), ("nsenter", "util-linux"), ("python3", "python3")])
}

/// Debian's shellcheck.
///
/// # Errors
/// When it is missing and cannot be installed.
pub fn shellcheck() -> Result<PathBuf> {
    install(&[("shellcheck", "shellcheck")])?;
    ensure!(present("shellcheck"), "shellcheck is not installed");
    Ok("shellcheck".into())
}

/// Installs a container runtime, and Kubernetes, etcd, CoreDNS and Helm from conda-forge. Returns the folder of the
/// conda-forge programs.
///
/// # Errors
/// When micromamba is missing, or an installation fails.
pub fn kubernetes(target: &Path) -> Result<PathBuf> {
    const CONDA: &str =
        "kubernetes-server=1.34 kubernetes-node=1.34 kubernetes-client=1.34 kubernetes-helm etcd coredns";
    packages()?;
    install(&[
        ("containerd", "containerd"),
        ("/usr/lib/cni/ptp", "containernetworking-plugins"),
        ("iptables", "iptables"),
        ("/usr/lib/python3/dist-packages/grpc", "python3-grpcio"),
    ])?;
    let root = tools(target).join("kubernetes-1.34");
    if !root.join("bin/kubelet").exists() {
        conda_create(&root, CONDA)?;
    }
    Ok(root.join("bin"))
}

/// A program from a package of conda-forge, given as `NAME=VERSION`. Debian 12 has neither Helm nor an S3 server.
///
/// # Errors
/// When micromamba is missing, or the installation fails.
pub fn conda_program(target: &Path, package: &str, program: &str) -> Result<PathBuf> {
    let root = tools(target).join(package.replace('=', "-"));
    let program = root.join("bin").join(program);
    if !program.exists() {
        conda_create(&root, package)?;
    }
    Ok(program)
}

/// The program of SeaweedFS, which is an S3 server for the tests and a peer in the race.
///
/// # Errors
/// As [`conda_program`].
pub fn seaweedfs(target: &Path) -> Result<PathBuf> {
    conda_program(target, "seaweedfs=4.18", "weed")
}

/// Debian 12's Linux 6.1, unpacked but not installed, qemu to run it, and the programs of its NFS server. Returns the
/// kernel's folder.
///
/// # Errors
/// When apt cannot download it.
pub fn old_kernel(target: &Path) -> Result<PathBuf> {
    const UNPACK: &str = r"package=$(apt-cache search --names-only '^linux-image-6\.1\.0-[0-9]+-cloud-amd64$' | sort -V | tail -n 1)
        rm -f ./*.deb; apt-get download ${package%% *}; dpkg -x ./*.deb partial; mv partial root";
    install(&[("qemu-system-x86_64", "qemu-system-x86"), ("rpc.nfsd", "nfs-kernel-server")])?;
    unpack_kernel(&tools(target).join("linux-6.1"), UNPACK)
}

/// Debian 11's Linux 5.10, unpacked in the same way. apt gets package lists of its own, so the host's stay as they are.
///
/// # Errors
/// When apt cannot download it.
pub fn oldest_kernel(target: &Path) -> Result<PathBuf> {
    const UNPACK: &str = r#"mkdir -p lists/partial
        echo 'deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] http://deb.debian.org/debian bullseye main' >sources.list
        set -- -o "Dir::Etc::SourceList=$PWD/sources.list" -o Dir::Etc::SourceParts=- -o "Dir::State::Lists=$PWD/lists" -o "Dir::Cache=$PWD"
        apt-get "$@" -qq update
        package=$(apt-cache "$@" search --names-only '^linux-image-5\.10\.0-[0-9]+-cloud-amd64$' | sort -V | tail -n 1)
        rm -f ./*.deb; apt-get "$@" download ${package%% *}; dpkg -x ./*.deb partial; mv partial root"#;
    unpack_kernel(&tools(target).join("linux-5.10"), UNPACK)
}

fn unpack_kernel(folder: &Path, script: &str) -> Result<PathBuf> {
    if !folder.join("root").exists() {
        std::fs::create_dir_all(folder)?;
        must(Command::new("sh").args(["-ec", script]).current_dir(folder))?;
    }
    Ok(folder.join("root"))
}

/// The root of an empty Debian 12 host, and systemd-nspawn to boot it.
///
/// # Errors
/// When apt cannot download it.
pub fn debian_root(target: &Path) -> Result<PathBuf> {
    const MAKE: &str = "rm -rf --one-file-system partial root
        mmdebstrap --quiet --variant=apt --include=systemd,systemd-sysv,dbus,iproute2,passwd,mount,fuse3,e2fsprogs bookworm partial
        mv partial root";
    install(&[("systemd-nspawn", "systemd-container"), ("mmdebstrap", "mmdebstrap")])?;
    let folder = tools(target).join("debian-12");
    if !folder.join("root/usr/bin/chattr").exists() {
        std::fs::create_dir_all(&folder)?;
        must(Command::new("sh").args(["-ec", MAKE]).current_dir(&folder))?;
    }
    Ok(folder.join("root"))
}

/// Installs a program from PyPI into an environment of its own, unless it is there already.
///
/// # Errors
/// When pip cannot install it.
pub fn python_tool(target: &Path, Tool { name, version }: Tool) -> Result<PathBuf> {
    let root = tools(target).join(format!("{name}-{version}"));
    let program = root.join("bin").join(name);
    if !program.exists() {
        if must(Command::new("python3").args(["-c", "import ensurepip"])).is_err() {
            install(&[("/usr/share/doc/python3-venv", "python3-venv")])?;
        }
        must(Command::new("python3").args(["-m", "venv"]).arg(&root))?;
        must(Command::new(root.join("bin/pip")).args(["install", "--no-compile", &format!("{name}=={version}")]))?;
    }
    Ok(program)
}

/// Installs a Rust program: conda-forge's build if micromamba is available, which saves compiling it, or else through
/// [`cargo_tool`].
///
/// # Errors
/// When cargo cannot build it.
pub fn tool(target: &Path, tool: Tool) -> Result<PathBuf> {
    let package = format!("{}={}", tool.name, tool.version);
    conda_program(target, &package, tool.name).or_else(|_| cargo_tool(target, tool))
}

/// Builds a crate, unless it is there already. Returns its program.
///
/// # Errors
/// When cargo cannot build it.
pub fn cargo_tool(target: &Path, Tool { name, version }: Tool) -> Result<PathBuf> {
    let root = tools(target);
    let program = root.join("bin").join(name);
    // Cargo's own record of what it installed there.
    let installed = std::fs::read_to_string(root.join(".crates.toml")).unwrap_or_default();
    if program.exists() && installed.contains(&format!("\"{name} {version} ")) {
        return Ok(program);
    }
    println!("installing {name} {version} into {}", root.display());
    must(
        Command::new("cargo")
            .args(["install", "--locked", "--quiet", "--force", "--version", version, "--root"])
            .arg(&root)
            .arg(name)
            // These tools take longer to optimize than to run.
            .envs([("CARGO_PROFILE_RELEASE_OPT_LEVEL", "0"), ("CARGO_PROFILE_RELEASE_LTO", "off")])
            // One folder for all tools, so that what they share is compiled once.
            .env("CARGO_TARGET_DIR", target.join("tools-build")),
    )?;
    Ok(program)
}
