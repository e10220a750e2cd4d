//! `holdfast admin leases` and `holdfast admin locks`: the holders of opens, leases and locks, and their waiters.

use crate::common::{LEADER_TIMEOUT, ask_status, print_table};
use crate::names;
use crate::sessions::{SessionReport, age, seconds_since};
use anyhow::{Context, Result, bail};
use holdfast_client::Cluster;
use holdfast_mounts::SOURCE_PREFIX;
use holdfast_types::{FileName, InodeId, SessionId, VolumeId};
use holdfast_wire::admin::{HOLDERS_MAX, Held, Holders, Holding, SessionStatus};
use holdfast_wire::lock::{LockKind, LockSpace};
use holdfast_wire::metadata::Request;
use holdfast_wire::open::Access;
use serde::Serialize;
use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::process::ExitCode;

/// The last byte of a lock that extends to the end of the file, however the file grows.
const END_OF_FILE: u64 = i64::MAX as u64;
/// Locked inodes per request.
const INODES_PER_REQUEST: u32 = 100;

/// One entry of `leases --json` and `locks --json`, documented in docs/reference/monitoring.md. Fields may only be
/// added.
#[derive(Serialize)]
struct Report<'a> {
    volume: &'a str,
    /// 0 means the whole volume.
    inode: u64,
    /// Whether the session is a waiter rather than a holder.
    waits: bool,
    /// `open`, `memory`, `delegated`, `flock`, `fcntl` or `volume`. `volume` means that the session has the volume
    /// lease, so only its host knows what is open. For a waiter the value can also be `change`: it wants to change the
    /// inode or its name.
    what: &'static str,
    /// `read` or `write`; `attributes` or `bytes`; `shared` or `exclusive`.
    mode: &'static str,
    /// First and last byte of a lock.
    range: Option<(u64, u64)>,
    /// The pid of the locking process, on the session's host.
    process: Option<u32>,
    /// How long it has been held. `None` if unknown, and for a waiter.
    held_seconds: Option<u64>,
    /// The longest time until it is released if the host goes silent now. `None` for a waiter.
    seconds_left: Option<f64>,
    session_id: u64,
    /// `None` if the session has just ended.
    session: Option<SessionReport<'a>>,
}

impl Report<'_> {
    fn text(&self) -> String {
        format!("{}{}", if self.waits { "WAITS: " } else { "" }, self.description())
    }

    fn description(&self) -> String {
        let what = match (self.what, self.mode) {
            ("open", mode) => format!("open for {}", if mode == "write" { "writing" } else { "reading" }),
            ("memory", "bytes") => "cached names, attributes and data".into(),
            ("memory", _) if self.waits => "to read its attributes".into(),
            ("memory", _) => "cached names and attributes".into(),
            ("delegated", _) if self.inode == 0 => "write leases: only its host knows what is open or locked".into(),
            ("delegated", _) => "write delegation or lease: other mounts wait until its changes are committed".into(),
            ("change", _) => "to change it or its name".into(),
            ("volume", _) => "volume lease: only its host knows what is open or locked".into(),
            (what, mode) => format!("{what} lock, {mode}{}", bytes(self.range)),
        };
        what + &self.process.map(|pid| format!(", process {pid}")).unwrap_or_default()
    }

    fn held_for(&self) -> String {
        self.held_seconds.map_or_else(|| "-".into(), age)
    }

    fn expires(&self) -> String {
        self.seconds_left.map_or_else(|| "-".into(), |left| format!("{left:.0} s"))
    }
}

fn bytes(range: Option<(u64, u64)>) -> String {
    match range {
        None | Some((0, END_OF_FILE)) => String::new(),
        Some((first, END_OF_FILE)) => format!(" from byte {first}"),
        Some((first, last)) => format!(" of bytes {first}-{last}"),
    }
}

/// Session details and volume names, by id.
struct Lookup {
    sessions: BTreeMap<SessionId, SessionStatus>,
    names: BTreeMap<VolumeId, String>,
}

impl Lookup {
    async fn ask(cluster: &Cluster) -> Result<Self> {
        Ok(Self { sessions: BTreeMap::new(), names: names::of_volumes(cluster).await? })
    }

    /// Call this after listing the holders, so that a session that opened in between is known too.
    async fn ask_sessions(&mut self, cluster: &Cluster) -> Result<()> {
        self.sessions = ask_status(cluster).await?.sessions.into_iter().map(|status| (status.id, status)).collect();
        Ok(())
    }

    fn held(&self, volume: VolumeId, inode: InodeId, held: &Held) -> Report<'_> {
        let held_seconds = held.since.map(seconds_since);
        let seconds_left = Some(f64::from(held.left_ms) / 1000.0);
        Report { held_seconds, seconds_left, ..self.report(volume, inode, held.session, held.what, false) }
    }

    fn report(
        &self,
        volume: VolumeId,
        inode: InodeId,
        session: SessionId,
        holding: Holding,
        waits: bool,
    ) -> Report<'_> {
        let status = self.sessions.get(&session);
        let with = |what, mode| Report {
            volume: self.names.get(&volume).map_or("(deleted)", String::as_str),
            inode: inode.0,
            waits,
            what,
            mode,
            range: None,
            process: None,
            held_seconds: None,
            seconds_left: None,
            session_id: session.0,
            session: status.map(|status| SessionReport::new(status, &self.names)),
        };
        match holding {
            Holding::Open(access) => with("open", if access == Access::Write { "write" } else { "read" }),
            Holding::Kept { bytes } => with("memory", if bytes { "bytes" } else { "attributes" }),
            Holding::Locked { space, kind, range, pid } => Report {
                range: Some(range),
                process: Some(pid),
                ..with(
                    if space == LockSpace::Whole { "flock" } else { "fcntl" },
                    if kind == LockKind::Exclusive { "exclusive" } else { "shared" },
                )
            },
            Holding::VolumeLease => Report { inode: 0, ..with("volume", "exclusive") },
            Holding::Delegated => with("delegated", "exclusive"),
            Holding::Change => with("change", "exclusive"),
        }
    }

    fn reports(&self, found: &[(VolumeId, Holders)]) -> Vec<Report<'_>> {
        let of = |(volume, holders): &(VolumeId, Holders)| {
            let held = holders.held.iter().map(|held| self.held(*volume, holders.inode, held));
            let wanted = holders
                .wanted
                .iter()
                .map(|&(session, holding)| self.report(*volume, holders.inode, session, holding, true));
            held.chain(wanted).collect::<Vec<_>>()
        };
        found.iter().flat_map(of).collect()
    }
}

/// A note for each kind of holder of which the service may have left some out.
fn truncations(reports: &[Report<'_>]) -> Vec<String> {
    let mut counts: BTreeMap<_, usize> = BTreeMap::new();
    for report in reports {
        *counts.entry((report.volume, report.inode, report.what, report.waits)).or_default() += 1;
    }
    let note = |(volume, inode, what, _)| {
        let volume = holdfast_types::escape::name(volume);
        format!("showing only the first {HOLDERS_MAX} `{what}` entries for inode {inode} of volume {volume}")
    };
    counts.into_iter().filter(|(_, count)| *count >= HOLDERS_MAX).map(|(key, _)| note(key)).collect()
}

fn show(reports: &[Report<'_>], json: bool) -> Result<ExitCode> {
    for note in truncations(reports) {
        eprintln!("{note}");
    }
    if json {
        println!("{}", serde_json::to_string_pretty(reports)?);
        return Ok(ExitCode::SUCCESS);
    }
    let head = [
        "VOLUME",
        "INODE",
        "SESSION",
        "HOST",
        "PID",
        "MOUNTED ON",
        "INSTANCE",
        "STATE",
        "HELD FOR",
        "IF SILENT",
        "HAS",
    ]
    .map(str::to_owned);
    let row = |report: &Report<'_>| {
        let [host, pid, at, instance, state] = match &report.session {
            Some(s) => [s.host.into(), s.pid.to_string(), s.mount_point.into(), s.instance(), s.state()],
            None => ["-", "-", "-", "-", "over"].map(String::from),
        };
        let inode = if report.inode == 0 { "all".into() } else { report.inode.to_string() };
        let volume = report.volume.into();
        let session = report.session_id.to_string();
        let held = report.held_for();
        let left = report.expires();
        [volume, inode, session, host, pid, at, instance, state, held, left, report.text()]
    };
    print_table(&std::iter::once(head).chain(reports.iter().map(row)).collect::<Vec<_>>())?;
    Ok(ExitCode::SUCCESS)
}

/// Resolves `VOLUME:PATH`, or a path below a local mount, to a volume and the names from its root. Does not access a
/// mount that has been used, because the operator may be investigating why it hangs.
fn locate(path: &Path) -> Result<(String, Vec<FileName>)> {
    let text = path.as_os_str().as_bytes();
    let colon = text.iter().position(|byte| *byte == b':').filter(|colon| !text[..*colon].contains(&b'/'));
    let (volume, inside) = match colon {
        Some(colon) => {
            let volume = std::str::from_utf8(&text[..colon]).context("the volume name is not valid UTF-8")?;
            (volume.to_owned(), PathBuf::from(std::ffi::OsStr::from_bytes(&text[colon + 1..])))
        }
        None => {
            let path = std::path::absolute(path)?;
            let table = holdfast_mounts::mounted();
            let found = holdfast_mounts::seen_through(&table, &path);
            if found.as_ref().is_some_and(|(mounted, _)| holdfast_mounts::shows_subdirectory(&table, mounted)) {
                bail!("{} is on a mount with subdir=; use VOLUME:PATH instead", path.display());
            }
            let found = found.and_then(|(mounted, inside)| Some((mounted.source.strip_prefix(SOURCE_PREFIX)?, inside)));
            let Some((volume, inside)) = found else {
                bail!(
                    "{} is not on a Holdfast volume that is mounted on this host; use VOLUME:PATH instead",
                    path.display()
                );
            };
            (volume.to_owned(), inside)
        }
    };
    Ok((volume, names_in(&inside)?))
}

/// The names that lead from a volume's root to a path in it.
fn names_in(path: &Path) -> Result<Vec<FileName>> {
    let mut names = Vec::new();
    for part in path.components() {
        match part {
            Component::Normal(name) => names.push(FileName::new(name.as_bytes())?),
            Component::ParentDir => {
                bail!("cannot resolve {}: \"..\" is not supported; give the path without it", path.display())
            }
            Component::RootDir | Component::CurDir | Component::Prefix(_) => {}
        }
    }
    Ok(names)
}

/// The holders and waiters of some inodes.
struct Found {
    lookup: Lookup,
    inodes: Vec<(VolumeId, Holders)>,
    /// What a path led to.
    heading: Option<String>,
}

impl Found {
    /// The holders of the inode at a path in a local mount.
    async fn mounted_at(cluster: &Cluster, path: &Path) -> Result<Self> {
        let (volume, names) = locate(path)?;
        Self::at(cluster, path, volume, names).await
    }

    /// The holders of one inode. `path` is what the user typed, for errors.
    async fn at(cluster: &Cluster, path: &Path, name: String, names: Vec<FileName>) -> Result<Self> {
        let mut lookup = Lookup::ask(cluster).await?;
        let volume = names::resolve(cluster, &mut lookup.names, &name).await?;
        let answer = cluster.ask(Request::ListHolders { volume, path: names }, LEADER_TIMEOUT).await;
        let found: Vec<Holders> = answer.with_context(|| format!("{} of volume {name}", path.display()))?;

        lookup.ask_sessions(cluster).await?;
        let heading = found.first().map(|holders| match (holders.inode, holders.open) {
            (InodeId(0), _) => {
                "the metadata service does not have this path; the mount with the volume lease may have created it"
                    .into()
            }
            (InodeId(inode), open) => {
                let name = holdfast_types::escape::name(&name);
                format!("inode {inode} of volume {name}; open policy: {}, wait {} s", open.rule, open.wait)
            }
        });
        Ok(Self { lookup, inodes: found.into_iter().map(|holders| (volume, holders)).collect(), heading })
    }

    /// The locks of one volume, or of all.
    async fn locks(cluster: &Cluster, only: Option<&str>) -> Result<Self> {
        let mut lookup = Lookup::ask(cluster).await?;
        let selected = match only {
            Some(name) => vec![names::resolve(cluster, &mut lookup.names, name).await?],
            None => {
                let mounted = ask_status(cluster).await?.sessions.into_iter().map(|session| session.volume);
                names::add_snapshots(cluster, &mut lookup.names, mounted).await?;
                lookup.names.keys().copied().collect()
            }
        };
        let mut inodes = Vec::new();
        for volume in selected {
            let mut after = InodeId(0);
            loop {
                let request = Request::ListLocks { volume, after, limit: INODES_PER_REQUEST };
                let more: Vec<Holders> = cluster.ask(request, LEADER_TIMEOUT).await?;
                let Some(last) = more.last() else { break };
                after = last.inode;
                inodes.extend(more.into_iter().map(|holders| (volume, holders)));
            }
        }
        lookup.ask_sessions(cluster).await?;
        Ok(Self { lookup, inodes, heading: None })
    }

    fn reports(&self) -> Vec<Report<'_>> {
        self.lookup.reports(&self.inodes)
    }
}

/// Prints the holders and waiters of the inode at a path.
pub async fn of_path(cluster: &Cluster, path: &Path, json: bool) -> Result<ExitCode> {
    let found = Found::mounted_at(cluster, path).await?;
    if let Some(heading) = found.heading.as_ref().filter(|_| !json) {
        println!("{heading}");
    }
    let reports = found.reports();
    if reports.is_empty() && !json {
        println!("no session has it open, cached or locked");
        return Ok(ExitCode::SUCCESS);
    }
    show(&reports, json)
}

/// Shows all locks.
pub async fn locks(cluster: &Cluster, only: Option<&str>, json: bool) -> Result<ExitCode> {
    let found = Found::locks(cluster, only).await?;
    if found.inodes.is_empty() && !json {
        println!("there are no locks");
        return Ok(ExitCode::SUCCESS);
    }
    show(&found.reports(), json)
}

/// For the console: `holders`, each as in `leases --json` with its description as `text`, and `notes`.
///
/// An empty path selects the volume's locks. With an empty volume, the path is read as by `admin leases`.
pub async fn describe(cluster: &Cluster, volume: &str, path: &Path) -> Result<serde_json::Value> {
    let found = match volume {
        _ if path.as_os_str().is_empty() => Found::locks(cluster, Some(volume)).await?,
        "" => Found::mounted_at(cluster, path).await?,
        _ => Found::at(cluster, path, volume.to_owned(), names_in(path)?).await?,
    };
    let reports = found.reports();
    let mut holders = Vec::new();
    for report in &reports {
        let mut holder = serde_json::to_value(report)?;
        holder["text"] = report.description().into();
        holders.push(holder);
    }
    let notes: Vec<String> = found.heading.iter().cloned().chain(truncations(&reports)).collect();
    Ok(serde_json::json!({ "holders": holders, "notes": notes }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::Timestamp;

    #[test]
    fn rows_describe_holders_and_waiters() {
        let lookup = Lookup { sessions: BTreeMap::new(), names: BTreeMap::new() };
        let describe = |what| {
            let held = Held { session: SessionId(1), what, since: Some(Timestamp::default()), left_ms: 9_700 };
            let report = lookup.held(VolumeId(1), InodeId(2), &held);
            assert!(report.held_for().ends_with(" d") && report.expires() == "10 s", "{}", report.expires());
            report.text()
        };
        assert_eq!(describe(Holding::Open(Access::Write)), "open for writing");
        assert!(describe(Holding::Delegated).starts_with("write delegation"), "a delegation is not a lock");
        let lock = Holding::Locked { space: LockSpace::Range, kind: LockKind::Shared, range: (1, 2), pid: 7 };
        assert_eq!(describe(lock), "fcntl lock, shared of bytes 1-2, process 7");
        let waits = lookup.report(VolumeId(1), InodeId(2), SessionId(3), Holding::Change, true);
        let text = [waits.text(), waits.held_for(), waits.expires()];
        assert_eq!(text, ["WAITS: to change it or its name", "-", "-"]);
    }

    #[test]
    fn volume_paths_are_parsed() {
        let names = |path: &str| {
            let (volume, names) = locate(Path::new(path)).expect("a valid path");
            (volume, names.iter().map(|name| String::from_utf8_lossy(name.as_bytes()).into_owned()).collect::<Vec<_>>())
        };
        assert_eq!(names("main:/db/f:1"), ("main".into(), vec!["db".to_owned(), "f:1".into()]));
        assert_eq!(names("main:db/./"), ("main".into(), vec!["db".to_owned()]));
        assert_eq!(names("main:"), ("main".into(), vec![]));
        for wrong in ["main:a/../b", "/proc/self", "no/such:file"] {
            assert!(locate(Path::new(wrong)).is_err(), "{wrong}");
        }
    }
}
