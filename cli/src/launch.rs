//! Finds out what has started this server, which it then reports for the remedies of `holdfast status`.

use holdfast_wire::authority::Holder;
use holdfast_wire::launch::{Launch, Launched};
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

/// The launch of this process, which was given these options. `None` if a path is not text.
pub fn of_this_process(server: Holder, options: &[(&str, &Path)]) -> Option<Launched> {
    let launch = own_unit().or_else(|| command(options))?;
    let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Some(Launched { server, launch, stamp: since_1970.as_millis() as u64 })
}

fn command(given: &[(&str, &Path)]) -> Option<Launch> {
    let mut options = Vec::new();
    for (name, path) in given {
        options.push((*name).to_owned());
        options.push(std::path::absolute(path).ok()?.to_str()?.to_owned());
    }
    Some(Launch::Command { options })
}

/// A shell below a service inherits its control group and its variables, so only the main process counts.
fn own_unit() -> Option<Launch> {
    let is_main = match std::env::var("SYSTEMD_EXEC_PID") {
        Ok(main) => main == std::process::id().to_string(),
        // systemd sets that variable from version 248 on.
        Err(_) => std::env::var_os("INVOCATION_ID").is_some() && std::os::unix::process::parent_id() == 1,
    };
    let groups = std::fs::read("/proc/self/cgroup").ok().filter(|_| is_main)?;
    unit_in(&String::from_utf8_lossy(&groups))
}

/// The service in the text of `/proc/PID/cgroup`: cgroups(7).
fn unit_in(groups: &str) -> Option<Launch> {
    groups.lines().find_map(|line| {
        let (_, hierarchy) = line.split_once(':')?;
        let path = hierarchy.strip_prefix(':').or_else(|| hierarchy.strip_prefix("name=systemd:"))?;
        let (above, name) = path.rsplit_once('/').filter(|(_, name)| name.ends_with(".service"))?;
        let is_users = above.split('/').any(|part| part.starts_with("user@"));
        Some(Launch::Unit { name: name.into(), is_users })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_control_group_names_the_service() {
        let unit = |name: &str, is_users| Some(Launch::Unit { name: name.into(), is_users });
        let system = "/system.slice/system-holdfast\\x2dstorage.slice/holdfast-storage@3.service";
        assert_eq!(unit_in(&format!("0::{system}\n")), unit("holdfast-storage@3.service", false));
        let version_1 = format!("4:cpu:/other.service\n1:name=systemd:{system}\n0::/\n");
        assert_eq!(unit_in(&version_1), unit("holdfast-storage@3.service", false));
        let user = "0::/user.slice/user-1000.slice/user@1000.service/app.slice";
        assert_eq!(unit_in(&format!("{user}/disks.service\n")), unit("disks.service", true));
        assert_eq!(unit_in(&format!("{user}/terminal.scope\n")), None);
        assert_eq!(unit_in("0::/\n"), None);
    }
}
