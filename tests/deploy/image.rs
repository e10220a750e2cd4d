//! The OCI archive and the packaged chart of `cargo xtask package`.

use anyhow::Result;
use holdfast_tests::chart::{LIMIT, can_render, render, template};
use holdfast_tests::cluster::temporary_folder;
use holdfast_tests::command::{holdfast, must, quote, repository, run, shell, system_path};
use holdfast_tests::{Janitor, can_mount};
use serde_json::{Value, json};
use std::path::Path;
use std::process::Command;

const REPOSITORY: &str = "registry.example.org:5000/storage/holdfast";

fn packer(folder: &Path, name: &str) -> Result<Command> {
    let mut command = Command::new(repository().join("deploy/kubernetes/package.py"));
    // Compression would only make this test slower.
    command.arg(holdfast()?).arg(folder).args(["--level=0", "--repository", name]);
    Ok(command)
}

#[test]
fn the_image_is_reproducible_runs_and_fits_its_chart() -> Result<()> {
    let name = "image::the_image_is_reproducible_runs_and_fits_its_chart";
    if !can_mount(name, &["skopeo", "busybox", "dpkg-query", "python3", "unshare"]) || !can_render(name) {
        return Ok(());
    }
    let janitor = Janitor::start()?;
    let folder = temporary_folder("image", None, &janitor)?;
    let paths = must(&mut packer(&folder.join("first"), REPOSITORY)?, LIMIT)?;
    let [image, chart] = paths.lines().collect::<Vec<_>>()[..] else { panic!("expected two files: {paths}") };
    must(packer(&folder.join("second"), REPOSITORY)?.env("TZ", "Asia/Tokyo"), LIMIT)?;
    must(Command::new("diff").args(["-r", "first", "second"]).current_dir(&folder), LIMIT)?;

    let manifests = template(chart, &[])?;
    let reference = format!("{REPOSITORY}:{}", env!("CARGO_PKG_VERSION"));
    assert!(manifests.contains(&format!("image: {reference}\n")));

    // The copy finds the image by the chart's name for it, and checks every digest.
    let copy = folder.join("copy");
    let places = [format!("oci-archive:{image}:{reference}"), format!("dir:{}", copy.display())];
    must(Command::new("skopeo").args(["--insecure-policy", "copy"]).args(places), LIMIT)?;
    let read = |name: &Path| -> Result<Value> { Ok(serde_json::from_slice(&std::fs::read(name)?)?) };
    let blob = |part: &Value| copy.join(part["digest"].as_str().expect("a digest").trim_start_matches("sha256:"));
    let manifest = read(&copy.join("manifest.json"))?;
    let config = read(&blob(&manifest["config"]))?;
    assert_eq!(config["config"]["Entrypoint"], json!(["/usr/bin/holdfast"]));
    let architecture = config["architecture"].as_str().expect("an architecture");
    let values = format!("--set=image.repository={REPOSITORY},image.architecture={architecture}");
    assert!(manifests == render(&[&values]), "the charts differ");

    let root = quote(folder.join("unpacked"));
    shell(&format!("mkdir {root} && tar -xf {} -C {root}", quote(blob(&manifest["layers"][0]))), LIMIT)?;
    // For a name without a path, BusyBox's shell prefers its own applet.
    let script = "holdfast init /tmp/cluster && /usr/bin/nsenter --version && /usr/bin/unshare --version && \
        grep -c BEGIN /etc/ssl/certs/ca-certificates.crt";
    let enter =
        format!("mount --mkdir --rbind /dev {root}/dev && exec chroot --userspec=65532:65532 {root} sh -c \"$0\"");
    let said =
        must(Command::new("unshare").args(["--mount", "sh", "-c", &enter, script]).env("PATH", system_path()), LIMIT)?;
    assert_eq!(said.matches("from util-linux").count(), 2, "{said}");
    assert!(said.lines().last().expect("a count").parse::<u32>()? > 50, "{said}");
    Ok(())
}

#[test]
fn a_repository_that_no_registry_would_take_is_refused() -> Result<()> {
    let folder = tempfile::tempdir()?;
    for name in ["", "holdfast", "me/holdfast", "example.org/Holdfast", "example.org/holdfast:1", "https://a.org/b"] {
        let said = run(&mut packer(folder.path(), name)?, LIMIT)?;
        assert!(!said.success && said.stderr.contains("use HOST/PATH"), "{name}: {}", said.stderr);
    }
    Ok(())
}
