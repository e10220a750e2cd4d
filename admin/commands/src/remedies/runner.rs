//! What runs one server, and the commands that start it and show its log. Pure.

use holdfast_args::DIRECTORY_DEFAULT;
use holdfast_args::ServerKind;
use holdfast_setup::layout::kind_and_id;
use holdfast_setup::pods::Pods;
use holdfast_types::escape::quote;
use holdfast_wire::authority::Holder;
use holdfast_wire::launch::Launch;

/// The lines of a log that a remedy shows.
const LOG_LINES: u32 = 50;

/// What runs a server. The texts are quoted for a shell.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Runner {
    /// A person or a script, with this command.
    Command(String),
    /// systemd. `scope` is the option that selects the service manager, with a leading space.
    Unit { name: String, scope: &'static str },
    /// Kubernetes. `kubectl` is the program with its namespace.
    Pod { kubectl: String, name: String },
}

impl Runner {
    /// `None` unless the address is a pod's.
    pub fn of_pod(server: Holder, address: &str) -> Option<Self> {
        let pods = Pods::of_address(address)?;
        let kind = match server {
            Holder::Metadata(_) => ServerKind::Metadata,
            Holder::Storage(_) => ServerKind::Storage,
            Holder::Client(_) | Holder::Admin(_) => return None,
        };
        let name = pods.name(kind, Pods::ordinal(address)?);
        Some(Self::Pod { kubectl: pods.kubectl(), name: quote(&name) })
    }

    pub fn on_host(server: Holder, launch: Launch) -> Self {
        match launch {
            Launch::Command { options } => {
                let options: Vec<String> = options.iter().map(|option| quote(option)).collect();
                Self::Command(format!("holdfast {} {}", kind_and_id(server).0, options.join(" ")))
            }
            Launch::Unit { name, is_users } => {
                let name = quote(name.strip_suffix(".service").unwrap_or(&name).trim_start_matches('-'));
                Self::Unit { name, scope: if is_users { " --user" } else { "" } }
            }
        }
    }

    /// Whether its commands run on the server's host.
    pub fn is_on_host(&self) -> bool {
        !matches!(self, Self::Pod { .. })
    }

    /// `None` if the log went to a place that only the operator knows.
    pub fn log(&self) -> Option<(&'static str, String)> {
        let command = match self {
            Self::Command(_) => return None,
            Self::Unit { name, scope } => format!("journalctl{scope} -u {name} -n {LOG_LINES}"),
            Self::Pod { kubectl, name } => format!("{kubectl} logs {name} --tail {LOG_LINES}"),
        };
        Some(("Read its log", command))
    }

    pub fn start(&self) -> (&'static str, String) {
        match self {
            Self::Command(command) => ("Start it", command.clone()),
            Self::Unit { name, scope } => ("Start it", format!("systemctl{scope} start {name}")),
            Self::Pod { kubectl, name } => ("See why its pod does not run", format!("{kubectl} describe pod {name}")),
        }
    }

    pub fn restart(&self) -> (&'static str, String) {
        match self {
            Self::Command(command) => ("Stop its process, and start it", command.clone()),
            Self::Unit { name, scope } => ("Restart it", format!("systemctl{scope} restart {name}")),
            Self::Pod { kubectl, name } => ("Restart it", format!("{kubectl} delete pod {name}")),
        }
    }
}

/// The lines that start `new` from `config`. If its predecessor ran in the package's unit, so does it.
pub(super) fn first_start(new: Holder, config: &str, predecessor: Option<(Holder, Launch)>, stops_it: bool) -> String {
    let (kind, id) = kind_and_id(new);
    let unit = |server| format!("holdfast-{kind}@{}", kind_and_id(server).1);
    let packaged = |server| Launch::Unit { name: unit(server) + ".service", is_users: false };
    let Some((old, _)) = predecessor.filter(|(old, launch)| *launch == packaged(*old)) else {
        return format!("holdfast {kind} --config {}", quote(config));
    };
    let stop = if stops_it { format!("systemctl disable --now {}\n", unit(old)) } else { String::new() };
    format!("{stop}chown -R holdfast: {DIRECTORY_DEFAULT}/{kind}-{id}\nsystemctl enable --now {}", unit(new))
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::ServerId;

    #[test]
    fn a_successor_stops_its_predecessors_unit_only_if_it_takes_the_address() {
        let [old, new] = [1, 2].map(|id| Holder::Metadata(ServerId(id)));
        let unit = Launch::Unit { name: "holdfast-metadata@1.service".into(), is_users: false };
        let lines = |stops_it| first_start(new, "/c", Some((old, unit.clone())), stops_it);
        let start = "chown -R holdfast: /etc/holdfast/metadata-2\nsystemctl enable --now holdfast-metadata@2";
        assert_eq!(lines(false), start);
        assert_eq!(lines(true), format!("systemctl disable --now holdfast-metadata@1\n{start}"));
        assert_eq!(first_start(new, "/c", None, true), "holdfast metadata --config /c");
    }
}
