//! `holdfast admin disk-key`, and what `holdfast status` says about each data directory.
//!
//! Invariant: a key is retired only if every directory of every server is known to have another one. The record of an
//! absent server comes from the metadata servers, and a server without a record blocks the retirement. So does
//! an absent one with a plain directory, because a server reports nothing while it converts.

use crate::common::{PROBE_TIMEOUT, ask_status_v2};
use crate::output::Output;
use anyhow::{Result, ensure};
use holdfast_args::DiskKeyCommand;
use holdfast_client::{Cluster, ClusterFile, Member};
use holdfast_datadir::Encryption;
use holdfast_host::Candidates;
use holdfast_metadata_server::config::Config;
use holdfast_metadata_server::health::{self, directory_subject};
use holdfast_setup::directories::{members, recorded};
use holdfast_setup::layout;
use holdfast_types::{NodeId, ServerId, escape};
use holdfast_wire::admin::{AdminAnswer, AdminRequest};
use holdfast_wire::authority::Holder;
use holdfast_wire::encryption::{Directories, Directory, DiskKeyRequest, Fingerprint, KeyAction, Protection};
use holdfast_wire::health::Finding;
use holdfast_wire::upgrade::ClusterStatusV2;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::Duration;
use tokio::task::JoinSet;

/// Longer than two runs of a key command.
const ACTION_TIMEOUT: Duration = Duration::from_secs(70);

/// One data directory, in `status --json` and `disk-key --json`.
#[derive(Default, Serialize)]
pub struct DirectoryReport {
    /// `metadata` or `storage`.
    role: &'static str,
    id: u64,
    disk: Option<u32>,
    path: String,
    /// `fscrypt`, `dm-crypt`, `declared`, `plain` or `unknown`.
    encryption: &'static str,
    locked: bool,
    /// The fingerprints of the keys that open it.
    keys: Vec<String>,
    /// That of the key which its server's source supplies.
    current_key: Option<String>,
    #[serde(skip)]
    subject: String,
}

impl DirectoryReport {
    /// The directories of these servers. One that has not reported gets an entry that says so.
    pub(crate) fn all(servers: impl Iterator<Item = Holder>, reports: &BTreeMap<Holder, Directories>) -> Vec<Self> {
        let of_server = |server| match reports.get(&server) {
            Some(report) => report.directories.iter().map(|it| Self::of(report, it)).collect(),
            None => vec![Self::unknown(server)],
        };
        servers.flat_map(of_server).collect()
    }

    fn unknown(server: Holder) -> Self {
        let (role, id) = layout::kind_and_id(server);
        Self { role, id, encryption: Protection::Unknown.into(), subject: server.to_string(), ..Self::default() }
    }

    fn of(report: &Directories, directory: &Directory) -> Self {
        Self {
            disk: directory.disk.map(|disk| disk.0),
            path: directory.path.clone(),
            encryption: directory.protection.into(),
            locked: directory.is_locked,
            keys: directory.keys.iter().map(Fingerprint::to_string).collect(),
            current_key: report.supplied.first().map(Fingerprint::to_string),
            subject: directory_subject(report.server, directory),
            ..Self::unknown(report.server)
        }
    }

    fn line(&self) -> String {
        let mark =
            |key: &String| format!("{key}{}", if self.current_key.as_ref() == Some(key) { " (current)" } else { "" });
        let keys = self.keys.iter().map(mark).collect::<Vec<_>>().join(", ");
        let state = if self.locked { "LOCKED  " } else { "" };
        escape::line(format!("{:<28} {:<9} {state}{}  {keys}", self.subject, self.encryption, self.path).trim_end())
            .into()
    }

    /// The lines of `holdfast status`: one if all directories are alike, and otherwise one for each.
    pub(crate) fn lines(all: &[Self]) -> Vec<String> {
        let kinds: BTreeSet<&str> = all.iter().map(|it| if it.locked { "locked" } else { it.encryption }).collect();
        match Vec::from_iter(kinds).as_slice() {
            [] | ["unknown"] => vec!["at rest   unknown".into()],
            ["plain"] | ["plain", "unknown"] => vec!["at rest   plain".into()],
            [kind] if *kind != "locked" => vec![format!("at rest   {kind} in all {} directories", all.len())],
            _ => ["at rest".into()].into_iter().chain(all.iter().map(|it| format!("  {}", it.line()))).collect(),
        }
    }
}

/// The findings about the `silent` metadata servers that are locked: by their reports, or by their files on this host.
pub(crate) fn locks(file: &ClusterFile, reports: &BTreeMap<Holder, Directories>, silent: &[ServerId]) -> Vec<Finding> {
    let on_this_host = |server: Holder| {
        let config = Config::read(&layout::config_of(&layout::directory_around(file), server)).ok()?;
        // Without one, the server may get its key on its command line.
        let has_source = config.encryption.as_ref().is_some_and(Encryption::has_source);
        let keeper = (has_source && holdfast_datadir::is_encrypted(&config.data))
            .then(|| holdfast_metadata_server::encryption::keeper(&config))?;
        keeper.unlock().err()?;
        let report = keeper.reports().borrow().clone();
        // A command may fail only because it runs outside of the server's unit.
        let has_file = config.encryption.as_ref().is_some_and(|settings| settings.key_file.is_some());
        report.filter(|report| has_file || report.source_error.is_none())
    };
    let servers = silent.iter().map(|id| Holder::Metadata(*id));
    let known = servers.filter_map(|server| on_this_host(server).or_else(|| reports.get(&server).cloned()));
    let mut findings: Vec<Finding> = known.flat_map(|report| health::of_directories(&report, false)).collect();
    findings.retain(|finding| health::Code::DirectoryLocked.matches(finding));
    findings
}

/// Warns against a restore, unless this host's files show that the metadata servers have no disk key.
pub(crate) fn warn_of_restore(file: &ClusterFile, findings: &mut [Finding]) {
    const RESTORE: &str = "If a majority is lost for good";
    let paths = layout::servers(&layout::directory_around(file), "metadata").unwrap_or_default();
    if paths.iter().any(|path| Config::read(path).is_ok_and(|config| !holdfast_datadir::is_encrypted(&config.data))) {
        return;
    }
    let warning = format!("A server that waits for its disk key does not answer either, so read their logs. {RESTORE}");
    for finding in findings.iter_mut().filter(|finding| health::Code::NoQuorum.matches(finding)) {
        finding.action = finding.action.replace(RESTORE, &warning);
    }
}

/// The answers of the hosts' candidates, which have directories but report to no one.
async fn ask_candidates(
    file: &ClusterFile,
    status: &ClusterStatusV2,
    request: DiskKeyRequest,
) -> Vec<(ServerId, Option<AdminAnswer>)> {
    let hosts = status.hosts();
    let mut answers = Vec::new();
    for (id, address) in hosts.candidates(&status.status) {
        let ask = async {
            let Some(candidates) = Candidates::of_voter(&layout::directory_around(file)) else {
                return Some(AdminAnswer::Refused("only root on a voter can ask it, so run this command there".into()));
            };
            // An absent server must not cost the time of a slow key command.
            candidates.ask(id, address, AdminRequest::ServerStatus, PROBE_TIMEOUT).await?;
            candidates.ask(id, address, AdminRequest::DiskKeys(request.clone()), ACTION_TIMEOUT).await
        };
        answers.push((id, ask.await));
    }
    answers
}

/// The reports of the hosts' candidates that answer.
pub(crate) async fn of_candidates(file: &ClusterFile, status: &ClusterStatusV2) -> BTreeMap<Holder, Directories> {
    let own = |(id, answer)| match answer {
        Some(AdminAnswer::Directories(all)) => all.into_iter().find(|report| report.server == Holder::Metadata(id)),
        _ => None,
    };
    let answers = ask_candidates(file, status, DiskKeyRequest::List).await;
    answers.into_iter().filter_map(own).map(|report| (report.server, report)).collect()
}

/// What is known of all servers.
struct Survey {
    reports: BTreeMap<Holder, Directories>,
    /// The servers that have not done what was asked, each with the reason.
    absent: BTreeMap<Holder, String>,
}

impl Survey {
    async fn take(file: &ClusterFile, cluster: &Cluster, action: KeyAction) -> Result<Self> {
        let status = ask_status_v2(cluster).await?;
        cluster.learn(&status.status.metadata.iter().map(|server| (server.id, server.address.clone())).collect());
        let members = members(&status.status);
        let ask = move |cluster: Cluster, server, address: String| async move {
            let request = AdminRequest::DiskKeys(DiskKeyRequest::Keys(action));
            let member = match server {
                Holder::Metadata(id) => Member::Metadata(id),
                Holder::Storage(id) => Member::Storage(id, address.clone()),
                Holder::Client(_) | Holder::Admin(_) => unreachable!("members are servers"),
            };
            // An absent server must not cost the time of a slow key command.
            let answer = match (cluster.build_of(&member, PROBE_TIMEOUT).await, member) {
                (None, _) => None,
                (Some(_), Member::Metadata(id)) => cluster.ask_server(id, request, ACTION_TIMEOUT).await,
                (Some(_), Member::Storage(id, _)) => cluster.ask_storage(id, &address, request, ACTION_TIMEOUT).await,
            };
            (server, answer)
        };
        let asked: JoinSet<_> =
            members.iter().map(|(id, address)| ask(cluster.clone(), *id, address.clone())).collect();
        let answers = asked.join_all().await;
        let answering = answers.iter().filter_map(|answer| match answer {
            (Holder::Metadata(id), Some(_)) => Some(*id),
            _ => None,
        });
        let mut survey = Self { reports: recorded(cluster, answering).await, absent: BTreeMap::new() };
        survey.reports.retain(|server, _| members.contains_key(server));
        for (server, answer) in answers {
            survey.add(server, answer);
        }
        let hosts = status.hosts();
        for (id, answer) in ask_candidates(file, &status, DiskKeyRequest::Keys(action)).await {
            // A plain host's candidate has no key. It may run an earlier release, or wait for the host's conversion.
            let of_node = hosts.of_server(id).and_then(|host| survey.reports.get(&Holder::Storage(NodeId(host.id))));
            if of_node.is_some_and(|it| it.wants_encryption) || matches!(answer, Some(AdminAnswer::Directories(_))) {
                survey.add(Holder::Metadata(id), answer);
            }
        }
        Ok(survey)
    }

    fn add(&mut self, server: Holder, answer: Option<AdminAnswer>) {
        match answer {
            Some(AdminAnswer::Directories(own)) => own.into_iter().for_each(|report| self.update(server, report)),
            Some(AdminAnswer::Refused(reason)) => drop(self.absent.insert(server, reason)),
            _ => drop(self.absent.insert(server, "it does not answer".into())),
        }
    }

    fn update(&mut self, server: Holder, mut report: Directories) {
        report.recall(self.reports.get(&server));
        self.reports.insert(server, report);
    }

    /// The subjects of the directories that meet a condition.
    fn those(&self, condition: impl Fn(&Directories, &Directory) -> bool) -> Vec<String> {
        let all = self.reports.values().flat_map(|report| report.directories.iter().map(move |it| (report, it)));
        all.filter(|(report, it)| condition(report, it))
            .map(|(report, it)| directory_subject(report.server, it))
            .collect()
    }

    /// Refuses a retirement that could lock a directory.
    fn check_retirement(&self, old: Fingerprint) -> Result<()> {
        let unknown = self
            .absent
            .iter()
            .filter(|(server, _)| !self.reports.contains_key(server))
            .map(|(server, reason)| format!("{server} ({})", escape::line(reason)));
        let unknown: Vec<String> = unknown.collect();
        ensure!(
            unknown.is_empty(),
            "nothing was changed, because no record lists the keys of {}. Start or remove each, and repeat this command",
            unknown.join(", ")
        );
        let converting = self.those(|report, directory| {
            directory.protection == Protection::Plain && self.absent.contains_key(&report.server)
        });
        ensure!(
            converting.is_empty(),
            "nothing was changed, because {} may have been converted with the key {old} since its last report. Start or \
             remove its server, and repeat this command",
            converting.join(", ")
        );
        let needing = self.those(|report, directory| {
            let has_other = report.supplied.first().is_some_and(|key| *key != old && directory.keys.contains(key));
            let has_source = !report.supplied.is_empty() || report.source_error.is_some();
            let is_unseen = directory.protection == Protection::Unknown
                || (directory.protection == Protection::Fscrypt && directory.problem.is_some());
            (directory.keys.contains(&old) && !has_other) || (directory.keys.is_empty() && is_unseen && has_source)
        });
        ensure!(
            needing.is_empty(),
            "nothing was changed, because the key {old} is still needed by {}. Keep it. Give their servers the new key, start \
             them, and run: holdfast admin disk-key rotate",
            needing.join(", ")
        );
        Ok(())
    }

    /// The keys on record that no server which answers has as its current one.
    fn former_keys(&self) -> BTreeSet<String> {
        let present = self.reports.values().filter(|report| !self.absent.contains_key(&report.server));
        let current: Vec<&Fingerprint> = present.filter_map(|report| report.supplied.first()).collect();
        let all = self.reports.values().flat_map(|report| &report.directories).flat_map(|directory| &directory.keys);
        all.filter(|key| !current.contains(key)).map(Fingerprint::to_string).collect()
    }

    /// Prints the directories, and then what is wrong with the servers.
    fn print(&self, output: Output) -> Result<()> {
        let servers: BTreeSet<Holder> = self.reports.keys().chain(self.absent.keys()).copied().collect();
        let all = DirectoryReport::all(servers.into_iter(), &self.reports);
        output.print(&all, all.iter().map(DirectoryReport::line).collect::<Vec<_>>().join("\n"))?;
        for (server, reason) in &self.absent {
            eprintln!("holdfast: warning: {server} is shown as it last reported: {}", escape::line(reason));
        }
        for finding in self.reports.values().flat_map(|report| health::of_directories(report, false)) {
            eprintln!("holdfast: warning: {}", escape::line(&finding.summary));
        }
        Ok(())
    }
}

/// Runs a subcommand of `holdfast admin disk-key`.
pub async fn run(file: &ClusterFile, cluster: &Cluster, command: DiskKeyCommand, output: Output) -> Result<ExitCode> {
    match command {
        DiskKeyCommand::Status => Survey::take(file, cluster, KeyAction::Check).await?.print(output)?,
        DiskKeyCommand::Rotate => rotate(file, cluster, output).await?,
        DiskKeyCommand::Retire { fingerprint } => retire(file, cluster, fingerprint, output).await?,
    }
    Ok(ExitCode::SUCCESS)
}

async fn rotate(file: &ClusterFile, cluster: &Cluster, output: Output) -> Result<()> {
    let survey = Survey::take(file, cluster, KeyAction::Rotate).await?;
    survey.print(output)?;
    ensure!(!survey.those(|_, it| !it.keys.is_empty()).is_empty(), "no directory of this cluster has a disk key");
    let mut behind = survey.those(|report, directory| {
        let has_current = report.supplied.first().is_some_and(|key| directory.keys.contains(key));
        let is_reached = !survey.absent.contains_key(&report.server) && directory.protection != Protection::Unknown;
        !(directory.keys.is_empty() || has_current && is_reached)
    });
    behind.extend(survey.absent.keys().filter(|server| !survey.reports.contains_key(server)).map(Holder::to_string));
    ensure!(
        behind.is_empty(),
        "the rotation has not reached {}. Keep the former key. Start their servers with both keys, and repeat this command",
        behind.join(", ")
    );
    eprintln!(
        "Each directory has its current key. To end a former one, run: holdfast admin disk-key retire FINGERPRINT"
    );
    Ok(())
}

async fn retire(file: &ClusterFile, cluster: &Cluster, old: Fingerprint, output: Output) -> Result<()> {
    let before = Survey::take(file, cluster, KeyAction::Check).await?;
    before.check_retirement(old)?;
    let has_old = |_: &Directories, directory: &Directory| directory.keys.contains(&old);
    // After a mistyped fingerprint, success would let the operator destroy a key that was not checked.
    let former = Vec::from_iter(before.former_keys());
    ensure!(
        former.is_empty() || !before.those(has_old).is_empty(),
        "nothing was changed, because no directory has the key {old}. Check the fingerprint: the former keys are {}",
        former.join(", ")
    );
    let after = Survey::take(file, cluster, KeyAction::Retire(old)).await?;
    after.print(output)?;
    let left = after.those(has_old);
    ensure!(
        left.is_empty(),
        "the key {old} still opens {}. They have a newer key too. Start their servers, and repeat this command",
        left.join(", ")
    );
    match before.those(has_old).len() {
        0 => eprintln!("No directory has the key {old}, so nothing was changed."),
        count => {
            eprintln!("The key {old} was removed from {count} directories. You can remove it from the key sources.")
        }
    }
    Ok(())
}
