//! Messages from a test to the runner (`cargo xtask test`): a skip, or a figure to show.

use std::io::Write;
use std::path::Path;

/// Reports that test `name` cannot run here, and why. The caller must return right after. The runner counts a skip, and
/// fails unless `tests/skips.toml` lists it.
pub fn skip(name: &str, reason: &str) {
    // Avoid `println!`, whose output the test runner hides when a test passes.
    let _ = writeln!(std::io::stdout(), "SKIP {name}: {reason}");
}

/// Shows a figure on the build server's page: a stall, a rate, a count.
pub fn note(text: &str) {
    let _ = writeln!(std::io::stdout(), "NOTE {text}");
}

/// The value of `HOLDFAST_SEED`, if it is a number.
pub fn seed_given() -> Option<u64> {
    std::env::var("HOLDFAST_SEED").ok().and_then(|text| text.parse().ok())
}

/// The given seed, or else a fixed one. Only a long run takes a fresh one from the clock.
pub fn seed() -> u64 {
    let fresh = || std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).map_or(1, |now| now.as_secs());
    seed_given().unwrap_or_else(|| if long() { fresh() } else { 1 })
}

/// Whether this machine can mount FUSE file systems and has the programs named; otherwise `name` is skipped.
pub fn can_mount(name: &str, programs: &[&str]) -> bool {
    if !Path::new("/dev/fuse").exists() {
        skip(name, "there is no /dev/fuse");
        return false;
    }
    if !rustix::process::geteuid().is_root() {
        skip(name, "only root may mount with allow_other, use loop devices and stop other users' processes");
        return false;
    }
    for program in programs {
        if crate::command::find(program).is_none() {
            skip(name, &format!("{program} is not installed"));
            return false;
        }
    }
    true
}

/// Like [`can_mount`], for tests that inject faults into servers.
pub fn can_inject_faults(name: &str, programs: &[&str]) -> bool {
    match crate::command::holdfast_with_faults() {
        Ok(_) => can_mount(name, programs),
        Err(error) => {
            skip(name, &format!("{error}"));
            false
        }
    }
}

/// Whether the long variants were asked for (`cargo xtask test --long`).
pub fn long() -> bool {
    std::env::var_os("HOLDFAST_TEST_LONG").is_some()
}
