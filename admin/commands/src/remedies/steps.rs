//! Which commands belong to which finding. Pure.

use super::runner::Runner;
use holdfast_args::ServerKind;
use holdfast_host::Managed;
use holdfast_metadata_server::health::{
    AWAITS_HOST, DISK_FIRST, IS_REPLACED, KEY_FIRST, LACKS_HOST, SPREAD_VOTES, WITHOUT_MAJORITY,
};
use holdfast_metadata_server::health::{Code, shard_subject};
use holdfast_setup::layout::kind_and_id;
use holdfast_setup::pods::Pods;
use holdfast_types::ShardId;
use holdfast_types::escape::quote;
use holdfast_types::shards::SHARDS_MAX;
use holdfast_wire::authority::Holder;
use holdfast_wire::health::{Finding, Severity};
use serde::Serialize;

/// The most servers that one finding says to start.
const STARTS_MAX: usize = 8;

/// One command of a remedy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Step {
    /// What it does, and on which host if that matters.
    pub purpose: String,
    /// One line of shell.
    pub command: String,
}

impl Step {
    fn new(purpose: &str, command: String) -> Self {
        Self { purpose: purpose.into(), command }
    }
}

/// What adds and replaces the servers of a cluster.
#[derive(Clone, Debug)]
pub(super) enum Tool {
    /// `holdfast admin`, in the directory that `init` wrote.
    Admin,
    /// `holdfast host`.
    Host(Managed),
    /// Inside a pod, this is a guess: the plain manifests look the same.
    Helm(Pods),
}

impl Tool {
    pub fn replacement(&self, server: Holder) -> Step {
        let (kind, id) = kind_and_id(server);
        let by_admin = Step::new("Or replace it", format!("holdfast admin {kind} replace {id}"));
        match (self, server) {
            (Self::Admin, _) => by_admin,
            (Self::Helm(pods), _) => Step::new(
                "Or replace it, if Helm manages it; this deletes its claim",
                pods.helm_upgrade(&format!("{kind}.replace={{{id}}}")),
            ),
            (Self::Host(here), _) if here.added_by_hand.contains(&id) => by_admin,
            (Self::Host(here), Holder::Storage(_)) if here.own_node == Some(id) => {
                Step::new("Or let another host join, and give up this host's servers", host_command("leave", here))
            }
            (Self::Host(here), Holder::Storage(_)) => {
                Step::new("Or, if its host is gone for good, on a voter", host_command(&format!("remove {id}"), here))
            }
            // The registrar gives the free vote to a host that runs.
            (Self::Host(_), _) => Step::new("Or replace it", format!("holdfast admin metadata remove {id}")),
        }
    }
}

fn host_command(words: &str, Managed { directory, .. }: &Managed) -> String {
    holdfast_host::host_command(directory, words)
}

/// A metadata server or a storage node.
#[derive(Clone, Debug)]
pub(super) struct Server {
    pub holder: Holder,
    pub address: String,
    /// The subjects of findings about its disks.
    pub disks: Vec<String>,
    /// False for a storage node that only has a configuration.
    pub has_joined: bool,
    /// `None` if it is unknown, or no finding needs it.
    pub runner: Option<Runner>,
}

impl Server {
    pub fn new(holder: Holder, address: &str) -> Self {
        Self { holder, address: address.into(), disks: Vec::new(), has_joined: true, runner: None }
    }

    fn is_subject_of(&self, finding: &Finding) -> bool {
        finding.subject == self.holder.to_string() || self.disks.contains(&finding.subject)
    }

    fn step(&self, command: impl FnOnce(&Runner) -> Option<(&'static str, String)>) -> Option<Step> {
        let runner = self.runner.as_ref()?;
        let (purpose, command) = command(runner)?;
        let host = self.address.rsplit_once(':').map_or(&*self.address, |(host, _)| host);
        let purpose = if runner.is_on_host() { format!("{purpose}, on {host}") } else { purpose.into() };
        Some(Step { purpose, command })
    }

    /// The step that starts it, for a finding about several servers.
    fn named_start(&self) -> Option<Step> {
        let Step { purpose, command } = self.step(|runner| Some(runner.start()))?;
        Some(Step { purpose: format!("{purpose} ({})", self.holder), command })
    }
}

/// Whether a finding says that this metadata server does not answer.
pub(super) fn is_down(server: Holder, findings: &[Finding]) -> bool {
    findings.iter().any(|finding| Code::MetadataServerDown.matches(finding) && finding.subject == server.to_string())
}

/// What a finding asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Task {
    ReadLog,
    Start,
    Restart,
    Update,
    UpdateHere,
    ChangeDisk,
    Replace,
    StartUnjoined,
    AddNode,
    AddMetadataServer,
    AddVoter,
    LimitDisks,
    Encrypt,
}

fn tasks(finding: &Finding) -> &'static [Task] {
    let is_minor = finding.severity <= Severity::Warning;
    match Code::named(&finding.code) {
        Some(Code::NodeDown | Code::MetadataServerDown) if finding.action == KEY_FIRST => &[Task::ReadLog, Task::Start],
        Some(Code::DirectoryPlain) => &[Task::Encrypt],
        Some(Code::NodeDown) if finding.action == AWAITS_HOST => &[Task::AddNode],
        Some(Code::VotersMissing) if finding.action.starts_with(LACKS_HOST) => &[Task::AddNode],
        Some(Code::RemovedHostRuns) if !is_minor => &[Task::AddNode],
        Some(Code::NoSpareHost) if finding.action == SPREAD_VOTES => &[Task::AddVoter],
        Some(Code::NoQuorum) => &[Task::UpdateHere],
        // Its data is elsewhere already.
        Some(Code::NodeDown) if is_minor || finding.action == IS_REPLACED => &[Task::ReadLog, Task::Start],
        Some(Code::MetadataServerDown) if finding.action == WITHOUT_MAJORITY => &[Task::ReadLog, Task::Start],
        Some(Code::NodeDown) if finding.action == DISK_FIRST => &[Task::ReadLog, Task::Start, Task::Replace],
        Some(Code::NodeDown) => &[Task::ReadLog, Task::Start, Task::Update, Task::Replace],
        Some(Code::MetadataServerDown) => &[Task::ReadLog, Task::Start, Task::Replace],
        Some(Code::MetadataServerHalted) => &[Task::ReadLog, Task::Restart, Task::Replace],
        Some(Code::DiskFailed | Code::DiskEmpty) => &[Task::ReadLog, Task::Restart, Task::ChangeDisk],
        Some(Code::NodeRefused | Code::CertificateExpiring) => &[Task::ReadLog],
        Some(Code::DiskOnVolume | Code::MetadataOnVolume) => &[Task::Replace],
        Some(Code::DiskWithoutLimits) => &[Task::LimitDisks],
        Some(Code::SettingIgnored) => &[Task::Restart],
        Some(Code::PoolNotFormed) => &[Task::StartUnjoined],
        Some(Code::PoolFull | Code::PoolNearlyFull) => &[Task::AddNode],
        Some(Code::SingleMetadataServer | Code::NoSpareMetadataServer) if is_minor => &[Task::AddMetadataServer],
        Some(_) | None => &[],
    }
}

/// What is known about how the servers of a cluster are run.
#[derive(Clone, Debug)]
pub struct Remedies {
    pub(super) tool: Tool,
    pub(super) servers: Vec<Server>,
    pub(super) next_metadata_id: u64,
    pub(super) next_storage_id: u64,
}

impl Remedies {
    /// The servers whose runners these findings need.
    pub(super) fn concerned(&self, findings: &[Finding]) -> Vec<Holder> {
        let with_tasks: Vec<&Finding> = findings.iter().filter(|finding| !tasks(finding).is_empty()).collect();
        let is_concerned =
            |server: &&Server| !server.has_joined || with_tasks.iter().any(|finding| server.is_subject_of(finding));
        self.servers.iter().filter(is_concerned).map(|server| server.holder).collect()
    }

    /// The commands that carry out a finding's advice, in its order.
    pub(crate) fn steps(&self, finding: &Finding) -> Vec<Step> {
        let server = self.servers.iter().find(|server| server.is_subject_of(finding));
        let mut steps = Vec::new();
        for task in tasks(finding) {
            match task {
                Task::ReadLog => steps.extend(server.and_then(|server| server.step(Runner::log))),
                Task::Start => steps.extend(server.and_then(|server| server.step(|runner| Some(runner.start())))),
                Task::Restart => steps.extend(server.and_then(|server| server.step(|runner| Some(runner.restart())))),
                Task::Replace => steps.extend(server.map(|server| self.tool.replacement(server.holder))),
                Task::Update => steps.extend(self.on_host(server, "Or, if its host has another address", "update")),
                Task::UpdateHere => steps.extend(self.update_here()),
                Task::ChangeDisk => {
                    steps.extend(self.on_host(
                        server,
                        "Or, with that disk or an empty one mounted at DIR",
                        "update --disk DIR",
                    ));
                    steps.extend(self.on_host(server, "Or go on without the disk at DIR", "update --remove-disk DIR"));
                }
                Task::Encrypt => {
                    steps.extend(self.on_host(server, "With the key in FILE", "update --disk-key-file FILE"))
                }
                Task::LimitDisks => steps.extend(self.limit_disks()),
                Task::StartUnjoined => steps.extend(self.start_unjoined()),
                Task::AddNode => steps.push(self.add_node()),
                Task::AddVoter if matches!(self.tool, Tool::Host(_)) => steps.push(self.add_node()),
                Task::AddMetadataServer | Task::AddVoter => steps.extend(self.add_metadata_server(finding)),
            }
        }
        steps
    }

    /// A subcommand of `holdfast host` for a server's own host.
    fn on_host(&self, server: Option<&Server>, purpose: &str, words: &str) -> Option<Step> {
        let Tool::Host(here) = &self.tool else { return None };
        server.filter(|server| !here.added_by_hand.contains(&kind_and_id(server.holder).1))?;
        Some(Step::new(&format!("{purpose}, on that host"), host_command(words, here)))
    }

    fn update_here(&self) -> Option<Step> {
        let Tool::Host(here @ Managed { has_address: false, .. }) = &self.tool else { return None };
        Some(Step::new("This host has another address. On each host that has one", host_command("update", here)))
    }

    fn limit_disks(&self) -> Option<Step> {
        let Tool::Helm(pods) = &self.tool else { return None };
        Some(Step::new("Limit the disks", pods.helm_upgrade("storage.volume.limitExisting=true")))
    }

    fn start_unjoined(&self) -> Vec<Step> {
        if let Tool::Helm(pods) = &self.tool {
            return vec![Step::new("See which pods do not run", format!("{} get pods", pods.kubectl()))];
        }
        let unjoined = self.servers.iter().filter(|server| !server.has_joined);
        unjoined.filter_map(Server::named_start).take(STARTS_MAX).collect()
    }

    fn add_node(&self) -> Step {
        match &self.tool {
            Tool::Admin => match self.next_pod() {
                Some((pods, ordinal)) => {
                    let address = quote(&pods.address(ServerKind::Storage, ordinal));
                    Step::new("Add a node", format!("holdfast admin storage add {ordinal} {address}"))
                }
                None => Step::new(
                    "Add a node (replace HOST:PORT with its address)",
                    format!("holdfast admin storage add {} HOST:PORT", self.next_storage_id),
                ),
            },
            Tool::Host(here) => Step::new("Print the command for a new host, on a voter", host_command("token", here)),
            Tool::Helm(pods) => {
                let count = self.next_pod().map_or(1, |(_, ordinal)| ordinal);
                Step::new("Add a node, if Helm manages them", pods.helm_upgrade(&format!("storage.replicas={count}")))
            }
        }
    }

    /// The ordinal of the next storage node, if they run in pods.
    fn next_pod(&self) -> Option<(Pods, u64)> {
        let nodes = self.servers.iter().filter(|server| matches!(server.holder, Holder::Storage(_)));
        let last = nodes.max_by_key(|node| Pods::ordinal(&node.address))?;
        Some((Pods::of_address(&last.address)?, Pods::ordinal(&last.address)? + 1))
    }

    /// A chart keeps its number of metadata servers, and the findings of `holdfast host` have their own advice.
    fn add_metadata_server(&self, finding: &Finding) -> Option<Step> {
        let shard = (1..=SHARDS_MAX).find(|shard| shard_subject(ShardId(*shard)) == finding.subject);
        let option = shard.map(|shard| format!(" --shard {shard}")).unwrap_or_default();
        let command = format!("holdfast admin metadata add {} HOST:PORT{option}", self.next_metadata_id);
        matches!(self.tool, Tool::Admin)
            .then(|| Step::new("Add a server (replace HOST:PORT with its address)", command))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_args::DIRECTORY_DEFAULT;
    use holdfast_types::{NodeId, ServerId};
    use holdfast_wire::health::CLUSTER;
    use holdfast_wire::launch::Launch;

    const NODE: Holder = Holder::Storage(NodeId(103));

    fn commands(tool: Tool, server: Server, code: Code, subject: &str) -> Vec<String> {
        let remedies = Remedies { tool, servers: vec![server], next_metadata_id: 4, next_storage_id: 104 };
        remedies.steps(&code.finding(subject, "", "")).into_iter().map(|step| step.command).collect()
    }

    fn launched(launch: Launch) -> Server {
        Server { runner: Some(Runner::on_host(NODE, launch)), ..Server::new(NODE, "10.0.0.3:4200") }
    }

    #[test]
    fn a_node_under_systemd_is_named_by_its_unit() {
        let node = launched(Launch::Unit { name: "holdfast-storage@103.service".into(), is_users: false });
        let first = Managed {
            directory: DIRECTORY_DEFAULT.into(),
            own_node: Some(1),
            added_by_hand: [7].into(),
            has_address: false,
        };
        let tool = || Tool::Host(first.clone());
        let replacement = |id| tool().replacement(Holder::Storage(NodeId(id))).command;
        assert_eq!([1, 7].map(replacement), ["holdfast host leave", "holdfast admin storage replace 7"]);
        let log = "journalctl -u holdfast-storage@103 -n 50";
        assert_eq!(
            commands(tool(), node.clone(), Code::NodeDown, "storage node 103"),
            [log, "systemctl start holdfast-storage@103", "holdfast host update", "holdfast host remove 103"]
        );
        let with_disk = Server { disks: vec!["disk 1 of storage node 103".into()], ..node.clone() };
        assert_eq!(
            commands(tool(), with_disk, Code::DiskFailed, "disk 1 of storage node 103"),
            [
                log,
                "systemctl restart holdfast-storage@103",
                "holdfast host update --disk DIR",
                "holdfast host update --remove-disk DIR"
            ]
        );
        assert_eq!(commands(tool(), node.clone(), Code::NoQuorum, CLUSTER), ["holdfast host update"]);
        assert_eq!(commands(tool(), node, Code::PoolFull, CLUSTER), ["holdfast host token"]);
    }

    #[test]
    fn a_pod_is_named_by_its_ordinal_and_replaced_by_helm() {
        let pods = Pods::new("files", "team").expect("valid names");
        let address = pods.address(ServerKind::Storage, 3);
        let node = Server { runner: Runner::of_pod(NODE, &address), ..Server::new(NODE, &address) };
        assert_eq!(
            commands(Tool::Helm(pods.clone()), node.clone(), Code::NodeDown, "storage node 103"),
            [
                "kubectl -n team logs files-storage-3 --tail 50".to_owned(),
                "kubectl -n team describe pod files-storage-3".to_owned(),
                pods.helm_upgrade("storage.replace={103}"),
            ]
        );
        let grow = pods.helm_upgrade("storage.replicas=4");
        assert_eq!(commands(Tool::Helm(pods), node, Code::PoolNearlyFull, CLUSTER), [grow]);
    }

    #[test]
    fn a_servers_report_stays_within_its_arguments() {
        let node = launched(Launch::Command { options: vec!["--config".into(), "/a b/it's; reboot".into()] });
        let start = r#"holdfast storage --config "/a b/it's; reboot""#;
        assert_eq!(commands(Tool::Admin, node, Code::NodeDown, "storage node 103")[0], start);
        let node = launched(Launch::Unit { name: "--force $(reboot).service".into(), is_users: true });
        let start = "systemctl --user start 'force $(reboot)'";
        assert_eq!(commands(Tool::Admin, node, Code::NodeDown, "storage node 103")[1], start);
    }

    #[test]
    fn a_server_is_added_to_the_shard_that_lacks_one() {
        let server = Server::new(Holder::Metadata(ServerId(2)), "10.0.0.2:4100");
        let found = commands(Tool::Admin, server, Code::SingleMetadataServer, "metadata shard 2");
        assert_eq!(found, ["holdfast admin metadata add 4 HOST:PORT --shard 2"]);
    }

    #[test]
    fn a_server_that_nothing_is_known_of_gets_no_guess() {
        let server = Server::new(Holder::Metadata(ServerId(2)), "10.0.0.2:4100");
        let found = commands(Tool::Admin, server, Code::MetadataServerDown, "metadata server 2");
        assert_eq!(found, ["holdfast admin metadata replace 2"]);
    }
}
