//! `cargo xtask fuzz`: runs the cargo-fuzz targets of `tests/fuzz/guided`, starting from the golden messages.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};

const CRATE: &str = "tests/fuzz/guided";
const TARGETS: [&str; 2] = ["messages", "certificates"];

/// Returns whether no target failed. Corpora and failing inputs stay in `target/fuzz`.
pub(crate) fn run(target: &Path, arguments: &[String]) -> Result<bool> {
    let minutes: u32 = match arguments {
        [] => 10,
        [flag, value] if flag == "--minutes" => {
            value.parse().ok().filter(|minutes| *minutes > 0).context("--minutes needs a whole number from 1")?
        }
        _ => bail!("fuzz takes only --minutes N"),
    };
    let installed = Command::new("cargo").args(["fuzz", "--version"]).output()?.status.success();
    ensure!(installed, "cargo-fuzz is missing; run `cargo install --locked cargo-fuzz`");

    let output = target.join("fuzz");
    let corpus = target.join("fuzz/corpus");
    let seeding = "test --release --workspace --test fuzz every_guided_decoder".split(' ');
    let seeded = Command::new("cargo").args(seeding).env("HOLDFAST_WRITE_CORPUS", &corpus).status()?.success();
    ensure!(seeded, "the seeds could not be written");
    // The targets must use the versions that ship.
    std::fs::copy("Cargo.lock", Path::new(CRATE).join("Cargo.lock"))?;

    let mut passed = true;
    for name in TARGETS {
        // Sanitizers need a nightly compiler, and these decoders have no unsafe code.
        let mut fuzz = Command::new("cargo");
        fuzz.args(["fuzz", "run", "--sanitizer", "none", "--codegen-units", "16", "--fuzz-dir", CRATE, "--target-dir"]);
        fuzz.arg(&output).arg(name).arg(corpus.join(name)).arg("--");
        fuzz.arg(format!("-max_total_time={}", u64::from(minutes) * 60));
        fuzz.arg(format!("-artifact_prefix={}/{name}-", output.display()));
        passed &= fuzz.args(["-timeout=5", "-print_final_stats=1"]).status()?.success();
    }
    Ok(passed)
}
