//! The ways to install Holdfast: the .deb, the tarball and `cargo install`.

use holdfast_tests::cluster::temporary_folder;
use holdfast_tests::command::{holdfast, must, quote, repository, run};
use holdfast_tests::process::Process;
use holdfast_tests::{Janitor, can_mount, report, skip};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(300);
/// The timeout for a clean build.
const BUILD_LIMIT: Duration = Duration::from_secs(3600);

#[test]
fn the_package_refuses_beside_an_old_cluster_mount_or_supervisor() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut check = Command::new(repository().join("tests/deploy/preinst.sh"));
    must(check.arg(folder.path()), LIMIT).unwrap_or_else(|error| panic!("{error:#}"));
}

#[test]
fn the_deb_installs_and_matches_the_tarball() {
    let name = "the_deb_installs_and_matches_the_tarball";
    if !can_mount(name, &["dpkg-shlibdeps", "unshare"]) {
        return;
    }
    let janitor = Janitor::start().expect("bash starts");
    let folder = temporary_folder("package", None, &janitor).expect("a folder");
    let mut build = Command::new(repository().join("deploy/package/build.sh"));
    build.arg(holdfast().expect("built")).arg(folder.join("packages"));
    // The default level only makes this test slower.
    build.env("DPKG_DEB_COMPRESSOR_LEVEL", "1");
    let packages = must(&mut build, LIMIT).unwrap_or_else(|error| panic!("{error:#}"));

    let mut install = Command::new("unshare");
    install.args(["--mount", "--pid", "--kill-child", "--mount-proc", "bash"]);
    install.arg(repository().join("tests/deploy/install.sh")).arg(&folder).args(packages.lines());
    must(&mut install, LIMIT).unwrap_or_else(|error| panic!("{error:#}"));
}

/// systemd does not start a unit if it cannot resolve one of these paths.
#[test]
fn a_servers_unit_names_no_path_that_the_server_can_do_without() {
    for (kind, needed) in [
        ("metadata", "ReadWritePaths=-/etc/holdfast/metadata-%i StateDirectory=holdfast/metadata-%i"),
        ("storage", "ReadWritePaths=-/etc/holdfast/storage-%i"),
    ] {
        let unit = std::fs::read_to_string(repository().join(format!("deploy/systemd/holdfast-{kind}@.service")))
            .expect("a unit");
        let names_path = |line: &&str| {
            let key = line.split('=').next().filter(|key| !key.starts_with('#')).unwrap_or_default();
            ["Paths", "Directory", "MountsFor", "File"].iter().any(|end| key.ends_with(end))
        };
        let mut named: Vec<&str> = unit.lines().filter(names_path).collect();
        named.sort_unstable();
        assert_eq!(named.join(" "), needed);
        assert!(unit.lines().any(|line| line == "ProtectSystem=full"), "{kind} could not write to its disks");
    }
}

#[test]
fn completions_are_printed_for_known_shells_only() {
    let completions = |shell| run(Command::new(holdfast().expect("built")).args(["completions", shell]), LIMIT);
    for shell in ["bash", "zsh", "fish"] {
        let said = completions(shell).expect("ends");
        assert!(said.success && said.stdout.contains("docker-plugin"), "{shell}: {}", said.stderr);
    }
    let said = completions("cmd").expect("ends");
    assert!(!said.success && said.stderr.contains("bash"), "{}", said.stderr);
}

/// jemalloc names each source of its settings. Only the global variable is independent of the build's environment.
fn assert_allocator_settings(program: &Path) {
    let mut command = Command::new(program);
    let said = run(command.arg("--version").env("_RJEM_MALLOC_CONF", "confirm_conf:true"), LIMIT).expect("ends");
    let variable = said.stderr.lines().find(|line| line.contains("global variable malloc_conf)"));
    assert!(variable.is_some_and(|line| line.contains("narenas:2")), "{}", said.stderr);
}

#[test]
fn allocator_settings_are_built_in() {
    assert_allocator_settings(&holdfast().expect("built"));
}

/// Installs the last commit, not the working tree.
#[test]
fn cargo_install_gives_a_working_binary() {
    let name = "package::cargo_install_gives_a_working_binary";
    if !report::long() {
        return skip(name, "it is a whole build: `cargo xtask test --long` runs it");
    }
    if !can_mount(name, &["cargo"]) {
        return;
    }
    let janitor = Janitor::start().expect("bash starts");
    let folder = temporary_folder("install", None, &janitor).expect("a folder");
    let mut install = Command::new("cargo");
    install.args(["install", "--locked", "--git", &format!("file://{}", repository().display()), "holdfast", "--root"]);
    must(install.arg(&folder).current_dir(&folder), BUILD_LIMIT).unwrap_or_else(|error| panic!("{error:#}"));
    let program = folder.join("bin/holdfast");
    assert_allocator_settings(&program);

    let mount = folder.join("holdfast-data/mnt");
    janitor.promise(&format!("umount -l {}", quote(&mount))).expect("promised");
    let words = ["env", "--chdir", &folder.to_string_lossy(), &program.to_string_lossy(), "up"].map(str::to_owned);
    let mut up = Process::new("up", words.into(), &folder.join("up.log"), &janitor);
    up.start().expect("starts");
    up.wait_ready(LIMIT).expect("ready");
    std::fs::write(mount.join("file"), "installed").expect("written");
    assert_eq!(std::fs::read_to_string(mount.join("file")).expect("read"), "installed");
    assert!(up.terminate(LIMIT).expect("ends").success(), "{}", up.log_tail());
}
