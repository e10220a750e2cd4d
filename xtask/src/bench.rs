//! `cargo xtask bench`: runs the same benchmark on a Holdfast mount and on the local disk, back to back.
//!
//! Only results from the same run are comparable, not those from different days or machines.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail};

use crate::needs;

/// The systems that `--peers` measures unless `--systems` is given. JuiceFS joins them if its program is installed.
const SYSTEMS: &str = "one-mount,two-hosts,gluster,moosefs,ceph,seaweedfs,disk";

/// Runs `benches/race/race.sh`. `--label` names the folder of the results. The script gets all options but that and
/// `--systems`.
///
/// # Errors
/// When the script cannot start.
pub fn race(target: &Path, arguments: &[String]) -> Result<bool> {
    let has_juicefs = Command::new("juicefs").arg("--version").output().is_ok();
    let installed = if has_juicefs { format!("{SYSTEMS},juicefs") } else { SYSTEMS.to_owned() };
    let mut systems = installed.as_str();
    let mut label = "race";
    let mut options = Vec::new();
    let mut words = arguments.iter();
    while let Some(word) = words.next() {
        match word.as_str() {
            "--peers" => {}
            "--systems" => systems = words.next().with_context(|| format!("--systems needs some of {SYSTEMS}"))?,
            "--label" => label = words.next().context("--label needs a name")?,
            _ => options.push(word),
        }
    }
    needs::packages()?;
    let mut race = Command::new("benches/race/race.sh");
    if systems.split(',').any(|system| matches!(system, "seaweedfs" | "juicefs")) {
        let weed = needs::seaweedfs(target)?;
        let others = std::env::var_os("PATH").unwrap_or_default();
        let folders = std::env::split_paths(&others).chain(weed.parent().map(Path::to_path_buf));
        race.env("PATH", std::env::join_paths(folders)?);
    }
    race.args(["release/holdfast", "bench", &format!("bench-results/{label}")].map(|path| target.join(path)));
    Ok(crate::build_release()? && race.arg(systems).args(options).status().context("cannot start race.sh")?.success())
}

/// Runs `benches/backup.py` with all options but `--backup`.
///
/// # Errors
/// When restic cannot be installed, or the script cannot start.
pub fn backup(target: &Path, arguments: &[String]) -> Result<bool> {
    needs::restic()?;
    let mut script = Command::new("benches/backup.py");
    script.arg(target.join("release/holdfast")).args(arguments.iter().filter(|word| *word != "--backup"));
    Ok(crate::build_release()? && script.status().context("cannot start backup.py")?.success())
}

/// Runs `benches/neighbours.py` with all options but `--neighbours`.
///
/// # Errors
/// When the script cannot start.
pub fn neighbours(target: &Path, arguments: &[String]) -> Result<bool> {
    let mut script = Command::new("benches/neighbours.py");
    script.arg(target.join("release/holdfast")).args(arguments.iter().filter(|word| *word != "--neighbours"));
    Ok(crate::build_release()? && script.status().context("cannot start neighbours.py")?.success())
}

/// Runs `benches/floors.py` with all options but `--floors`.
///
/// # Errors
/// When perf cannot be installed, or the script cannot start.
pub fn floors(target: &Path, arguments: &[String]) -> Result<bool> {
    needs::floors()?;
    let mut script = Command::new("benches/floors.py");
    script.args(["release/holdfast", "release/floor"].map(|path| target.join(path)));
    script.args(arguments.iter().filter(|word| *word != "--floors"));
    let is_built = crate::build(&["--bin=floor"])? && crate::build_release()?;
    Ok(is_built && script.status().context("cannot start floors.py")?.success())
}

/// Runs fsbench on the local disk and on a mount, and saves both results and the table. `--shared` mounts the volume on
/// a second host too. `-o OPTIONS` sets mount options.
///
/// # Errors
/// When the cluster does not start or the benchmark does not finish.
pub fn run(root: &Path, target: &Path, arguments: &[String]) -> Result<bool> {
    let mut quick = false;
    let mut label = "up".to_string();
    let mut how: Vec<&str> = Vec::new();
    let mut words = arguments.iter();
    while let Some(word) = words.next() {
        match word.as_str() {
            "--quick" => quick = true,
            "--shared" => how.push(word),
            "-o" => how.extend([word.as_str(), words.next().context("-o needs mount options")?]),
            "--label" => label = words.next().context("--label needs a name")?.clone(),
            other => bail!("bench does not know {other:?}"),
        }
    }
    needs::packages()?;
    if !crate::build(&["--bin=with-mount"])? || !crate::build_release()? {
        return Ok(false);
    }
    let kept = target.join("bench-results");
    std::fs::create_dir_all(&kept)?;
    let work = target.join("bench");
    std::fs::create_dir_all(&work)?;
    let local = kept.join(format!("{label}-local-disk.json"));
    let ours = kept.join(format!("{label}-holdfast.json"));
    let script = root.join("benches/fsbench.py");
    let script = script.to_string_lossy();
    let quick = if quick { "--quick" } else { "" };
    println!("the local disk first, then a mount beside it");
    shell(&format!("python3 '{script}' '{}' {quick} --json '{}'", work.display(), local.display()))?;
    let inner = format!("python3 '{script}' \"$HOLDFAST_MOUNT\" {quick} --json '{}'", ours.display());
    let program = target.join("release/with-mount");
    let mut mounted = Command::new(program);
    mounted.env("HOLDFAST_BIN", target.join("release/holdfast")).arg("--data-under").arg(&work).args(&how);
    let status = mounted.arg("--").args(["sh", "-c", &inner]).status()?;
    if !status.success() {
        bail!("the benchmark did not finish on the mount");
    }
    let table = Command::new("python3").arg(&*script).arg("--compare").arg(&local).arg(&ours).output()?;
    let table = String::from_utf8_lossy(&table.stdout).into_owned();
    println!("{table}");
    let commit = Command::new("git").args(["describe", "--always", "--dirty"]).output()?;
    let commit = String::from_utf8_lossy(&commit.stdout).trim().to_string();
    let page = format!(
        "# Baseline `{label}`\n\n`cargo xtask bench --label {label}{}` at commit {commit}. The machine is described in the JSON files.\n\n```\n{table}```\n",
        how.iter().chain([&quick]).filter(|word| !word.is_empty()).flat_map(|word| [" ", word]).collect::<String>()
    );
    std::fs::write(kept.join(format!("{label}.md")), page)?;
    Ok(true)
}

fn shell(line: &str) -> Result<()> {
    if !Command::new("sh").args(["-c", line]).status()?.success() {
        bail!("failed: {line}");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// fsbench's result of one repeat out of `repeats`, with a rate and a time.
    fn result(repeats: u32, rate: u32, seconds: u32) -> String {
        format!(
            r#"{{"label": "", "config": {{"repeats": {repeats}}}, "cpu": {{}}, "resident_mib": {{}}, "errors": {{}},
                "facts": {{"cpu": "", "cpus": 1, "ram_gib": 1, "kernel": ""}},
                "results": {{"rate": {{"value": {rate}, "unit": "ops/s", "better": "higher", "samples": [{rate}]}},
                    "time": {{"value": {seconds}, "unit": "s", "better": "lower", "samples": [{seconds}]}}}}}}"#
        )
    }

    #[test]
    fn the_report_holds_each_row_against_its_own_best_peer() -> Result<()> {
        let folder = std::env::temp_dir().join(format!("holdfast-report-{}", std::process::id()));
        std::fs::create_dir(&folder)?;
        let mut report = Command::new("python3");
        report.arg(crate::root()?.join("benches/race/report.py"));
        for (system, result) in [
            ("one-mount", result(1, 600, 8)),
            ("one-mount-before", result(1, 200, 16)),
            ("gluster", result(1, 400, 5)),
            ("ceph", result(3, 100, 2)),
            ("seaweedfs", result(3, 900, 9).replace(r#""errors": {}"#, r#""errors": {"rate": "torn records"}"#)),
            ("disk", result(1, 1200, 1)),
        ] {
            let path = folder.join(format!("{system}.json"));
            std::fs::write(&path, result)?;
            report.arg(path);
        }
        let said = report.output();
        std::fs::remove_dir_all(&folder)?;
        let said = said?;
        assert!(said.status.success(), "{}", String::from_utf8_lossy(&said.stderr));
        let page = String::from_utf8(said.stdout)?;
        for row in [
            "| `rate` | ops/s | 600 | 200 | 400 | 100† | 900✗ | 1,200 |",
            "| `rate` | GlusterFS | 1.50 | 0.50 |",
            "| `time` | CephFS | 0.25 | 0.12 |",
            "| workload | one-mount against one-mount-before | one-mount against local disk |",
            "| `rate` | 3.00 | 0.50 |",
            "| `time` | 2.00 | 0.12 |",
        ] {
            assert!(page.lines().any(|line| line == row), "no {row} in\n{page}");
        }
        Ok(())
    }
}
