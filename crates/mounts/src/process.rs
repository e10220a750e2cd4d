//! Finds the processes that serve mounts by their command lines, because process ids differ between containers and are
//! reused.

use rustix::process::{Pid, Signal, kill_process};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// The target of `/proc/self/ns/pid` in the host's process namespace (the kernel's `PROC_PID_INIT_INO`).
const OF_THE_HOST: &str = "pid:[4026531836]";

/// Whether all processes of this host are visible. In a container, that needs the host's process namespace.
pub fn sees_all_processes() -> bool {
    std::fs::read_link("/proc/self/ns/pid").is_ok_and(|to| to == Path::new(OF_THE_HOST))
}

/// Reads a file of `/proc`. The names of threads and paths in it are bytes, which need not be UTF-8: Linux cuts a
/// thread's name even inside a character. Such bytes are replaced, and every separator and number stays as it is.
///
/// # Errors
/// Those of opening and reading the file.
pub fn read_proc(path: impl AsRef<Path>) -> std::io::Result<String> {
    Ok(String::from_utf8_lossy(&std::fs::read(path)?).into_owned())
}

/// The value of a line such as `PPid: 1` in a file of `/proc`, such as `status` or `meminfo`. `name` includes the colon.
pub fn proc_field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(name)).map(str::trim)
}

/// Whether a visible process serves a volume at a mount point. That includes one that is still flushing after an
/// unmount.
pub fn is_served(volume: &str, point: &Path) -> bool {
    command_lines(volume, point).next().is_some()
}

/// Counts the mounts of a volume at a mount point that are still served. A detached mount lives on while a container
/// uses it.
pub fn supervisors(volume: &str, point: &Path) -> usize {
    command_lines(volume, point).filter(|(_, line)| is_supervisor(line)).count()
}

/// Asks those mounts to flush and end that have an argument which starts with `argument`. Returns their number.
pub fn terminate(volume: &str, point: &Path, argument: &str) -> usize {
    let has_argument = |line: &[u8]| line.split(|byte| *byte == 0).any(|word| word.starts_with(argument.as_bytes()));
    let chosen = command_lines(volume, point).filter(|(_, line)| is_supervisor(line) && has_argument(line));
    chosen.filter(|(pid, _)| kill_process(*pid, Signal::TERM).is_ok()).count()
}

fn is_supervisor(line: &[u8]) -> bool {
    !line.split(|byte| *byte == 0).any(|word| word == b"--worker" || word == b"--background")
}

/// The processes with a command line of the form `holdfast mount ... VOLUME DIRECTORY`.
fn command_lines(volume: &str, point: &Path) -> impl Iterator<Item = (Pid, Vec<u8>)> {
    let processes = std::fs::read_dir("/proc").into_iter().flatten();
    let read = |entry: std::fs::DirEntry| {
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        Some((pid, std::fs::read(entry.path().join("cmdline")).ok()?))
    };
    processes.flatten().filter_map(read).filter(move |(_, line)| {
        let mut words = line.strip_suffix(b"\0").unwrap_or(line).rsplit(|byte| *byte == 0);
        let is_there = words.next() == Some(point.as_os_str().as_bytes()) && words.next() == Some(volume.as_bytes());
        is_there && words.any(|word| word == b"mount")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn mount_process_is_matched_by_exact_arguments() {
        // A shell that blocks on its input, and whose arguments look like those of a mount.
        let script = "read -r line; exit 0";
        let mut child = Command::new("/bin/sh")
            .args(["-c", script, "mount", "-o", "ro", "db", "/mnt/a"])
            .stdin(std::process::Stdio::piped())
            .spawn()
            .expect("a shell");
        let until = std::time::Instant::now() + std::time::Duration::from_secs(10);
        while !is_served("db", Path::new("/mnt/a")) {
            assert!(std::time::Instant::now() < until, "it is there");
        }
        assert!(!is_served("db", Path::new("/mnt")) && !is_served("d", Path::new("/mnt/a")));
        drop(child.stdin.take());
        child.wait().expect("ends");
        assert!(!is_served("db", Path::new("/mnt/a")));
    }
}
