//! Searches all visible processes for those that use a mount. Never accesses the mount, which may hang.

use super::source::Source;
use holdfast_mounts::proc_field;
use holdfast_types::InodeId;
use rustix::fs::Dev;
use std::collections::BTreeSet;

/// The working directory of some process.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct WorkingDirectory {
    pub directory: InodeId,
    /// The kernel may have dropped its name.
    pub is_nameless: bool,
}

pub fn working_directories(source: &dyn Source, device: Dev) -> Option<BTreeSet<WorkingDirectory>> {
    let of_process = |process: u32| {
        let link = format!("{process}/cwd");
        let directory = source.target(&link).filter(|found| found.device == device)?.inode;
        Some(WorkingDirectory { directory, is_nameless: source.link(&link)?.ends_with(" (deleted)") })
    };
    Some(source.numbers("")?.into_iter().filter_map(of_process).collect())
}

pub fn users(source: &dyn Source, device: &str) -> Option<Vec<u32>> {
    let mut processes = source.numbers("")?;
    processes.retain(|process| *process != std::process::id() && uses(source, *process, device));
    Some(processes)
}

fn uses(source: &dyn Source, process: u32, device: &str) -> bool {
    let read = |file: &str| source.read(&format!("{process}/{file}")).unwrap_or_default();
    // Bind mounts share the device number, but each has its own mount id in each namespace.
    let mounts = read("mountinfo");
    let mounts: BTreeSet<&str> = mounts
        .lines()
        .filter_map(|line| {
            let mut words = line.split(' ');
            let id = words.next()?;
            (words.nth(1)? == device).then_some(id)
        })
        .collect();
    if mounts.is_empty() {
        return false;
    }
    let is_on_mount = |descriptor| {
        proc_field(&read(&format!("fdinfo/{descriptor}")), "mnt_id:").is_some_and(|id| mounts.contains(id))
    };
    let descriptors = source.numbers(&format!("{process}/fdinfo")).unwrap_or_default();
    descriptors.into_iter().any(is_on_mount) || is_mapped(&read("maps"), device)
}

/// Lines are `from-to access offset MAJOR:MINOR inode path`, with device numbers of at least two hex digits.
fn is_mapped(maps: &str, device: &str) -> bool {
    let Some((major, minor)) = device.split_once(':') else { return false };
    let (Ok(major), Ok(minor)) = (major.parse::<u32>(), minor.parse::<u32>()) else { return false };
    let wanted = format!("{major:02x}:{minor:02x}");
    maps.lines().any(|line| line.split(' ').nth(3) == Some(wanted.as_str()))
}

#[cfg(test)]
mod tests {
    use super::super::source::Proc;
    use super::*;
    use std::fs::File;
    use std::os::fd::AsRawFd;

    #[test]
    fn users_of_open_or_mapped_files_are_found_by_device() {
        let folder = tempfile::tempdir().expect("a folder");
        let open = File::create(folder.path().join("f")).expect("made");
        let info = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", open.as_raw_fd())).expect("read");
        let mount = info.lines().find_map(|line| line.strip_prefix("mnt_id:")).expect("told").trim();
        let mounts = std::fs::read_to_string("/proc/self/mountinfo").expect("read");
        let mounts = mounts.lines().map(|line| line.split(' ').collect::<Vec<_>>());
        let device = mounts.filter(|words| words[0] == mount).map(|words| words[2].to_owned()).next().expect("mounted");
        let mut child = std::process::Command::new("sleep").arg("60").stdin(open).spawn().expect("runs");
        let found = users(&Proc, &device).expect("listed").contains(&child.id());
        let not_elsewhere = !uses(&Proc, child.id(), "0:99999");
        child.kill().expect("killed");
        child.wait().expect("ended");
        assert!(found && not_elsewhere);
        assert!(is_mapped("55d0-55e0 r--p 00000000 fe:0a 123   /bin/x\n7f00-7f10 rw-p 00000000 00:00 0\n", "254:10"));
        assert!(!is_mapped("55d0-55e0 r--p 00000000 fe:0a 123   /bin/x\n", "254:11"));
    }
}
