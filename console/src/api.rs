//! The JSON that the page reads under `api/`. It serves only the console's own page, so it may change in any release.
//!
//! Every reply is a [`Reading`]: a value, its age, and the error of the latest query.

use crate::backups;
use crate::events::{EVENTS_MAX, EventCopy};
use crate::feed::{Feed, Reading};
use crate::jobs::Jobs;
use crate::placement::Placement;
use crate::protection;
use crate::rights::Rights;
use crate::shelf::Shelf;
use crate::traffic::History;
use holdfast_admin::common::{LEADER_TIMEOUT, ask_map};
use holdfast_admin::{deleted, holders, sessions, status, volume};
use holdfast_args::ConsoleChanges;
use holdfast_client::{Cluster, ClusterFile, Schedules};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;

/// The queries of one kind, such as for the holders of a path, that are cached. Each open page shows one.
const QUERIES_MAX: usize = 16;
/// The events on the overview.
const LATEST_EVENTS: usize = 6;

/// The queries of one console.
pub struct Api {
    file: Arc<ClusterFile>,
    cluster: Cluster,
    history: History,
    events: EventCopy,
    jobs: Jobs,
    rights: Arc<Rights>,
    shelf: Arc<Shelf>,
    feeds: Feeds,
}

#[derive(Default)]
struct Feeds {
    status: Feed,
    placement: Feed,
    volumes: Feed,
    protection: Feed,
    snapshots: Feed,
    targets: Feed,
    rights: Feed,
    deleted: Feed,
    mounts: Feed,
    events: Feed,
    latest_events: Feed,
    holders: FeedsByQuery,
    backups: FeedsByQuery,
}

/// The feeds of one name by their query strings, oldest first.
#[derive(Default)]
struct FeedsByQuery(Mutex<VecDeque<(String, Arc<Feed>)>>);

impl Api {
    /// Sends nothing to the cluster yet.
    pub fn new(
        file: Arc<ClusterFile>,
        cluster: Cluster,
        history: History,
        jobs: Jobs,
        changes: ConsoleChanges,
    ) -> Self {
        let rights = Arc::new(Rights::new(file.caller(), changes));
        Self {
            file,
            cluster,
            history,
            events: EventCopy::default(),
            jobs,
            rights,
            shelf: Arc::default(),
            feeds: Feeds::default(),
        }
    }

    /// The reply to `api/NAME?QUERY`, or `None` if there is no such name.
    pub async fn answer(&self, name: &str, query: &str) -> Option<String> {
        let parameter = |wanted: &str| {
            let found = form_urlencoded::parse(query.as_bytes()).find(|(key, _)| key == wanted);
            found.map(|(_, value)| value.into_owned()).unwrap_or_default()
        };
        let feeds = &self.feeds;
        let file = Arc::clone(&self.file);
        let cluster = self.cluster.clone();
        Some(match name {
            "status" => feeds.status.read(async move { brief(status::gather(&file, &cluster).await?) }).await,
            "placement" => feeds.placement.read(async move { Ok(Placement::of(&ask_map(&cluster).await?)) }).await,
            "volumes" => feeds.volumes.read(async move { volume::list(&cluster).await }).await,
            "protection" => {
                let rights = Arc::clone(&self.rights);
                let protection = async move { protection::gather(&file, &cluster, rights.role(&cluster).await?).await };
                feeds.protection.read(protection).await
            }
            "snapshots" => feeds.snapshots.read(async move { protection::snapshots(&cluster).await }).await,
            "targets" => {
                let targets = async move { anyhow::Ok(Schedules::of(&cluster, LEADER_TIMEOUT).targets().await?) };
                feeds.targets.read(targets).await
            }
            "backups" => {
                let (rights, shelf, actions) = (Arc::clone(&self.rights), Arc::clone(&self.shelf), self.jobs.ended());
                let name = Some(parameter("volume")).filter(|name| !name.is_empty());
                let backups = async move {
                    let role = rights.role(&cluster).await?;
                    backups::gather(&cluster, &shelf, backups::Query { here: file.cluster, role, name, actions }).await
                };
                feeds.backups.of(query).read(backups).await
            }
            "rights" => {
                let rights = Arc::clone(&self.rights);
                feeds.rights.read(async move { rights.report(&cluster).await }).await
            }
            "actions" => Reading::of(Ok(self.jobs.list())).json(),
            "deleted" => feeds.deleted.read(async move { deleted::list(&cluster).await }).await,
            "mounts" => feeds.mounts.read(async move { sessions::describe(&cluster).await }).await,
            "events" => feeds.events.read(self.events.clone().last(cluster, EVENTS_MAX)).await,
            "latest-events" => feeds.latest_events.read(self.events.clone().last(cluster, LATEST_EVENTS)).await,
            "holders" => {
                let volume = parameter("volume");
                let path = parameter("path");
                let feed = feeds.holders.of(query);
                feed.read(async move { holders::describe(&cluster, &volume, Path::new(&path)).await }).await
            }
            "traffic" => Reading::of(Ok(self.history.window(parameter("seconds").parse().unwrap_or(u32::MAX)))).json(),
            _ => return None,
        })
    }
}

/// The status without its two lists of mounts, which every view would otherwise fetch, and with a line about builds.
fn brief(mut report: status::Report) -> anyhow::Result<serde_json::Value> {
    report.session_list.clear();
    let version = report.upgrade.take().map(|survey| survey.summary());
    let mut value = serde_json::to_value(report)?;
    value["version"] = version.into();
    Ok(value)
}

impl FeedsByQuery {
    fn of(&self, query: &str) -> Arc<Feed> {
        let mut feeds = self.0.lock();
        if let Some((_, feed)) = feeds.iter().find(|(known, _)| known == query) {
            return Arc::clone(feed);
        }
        if feeds.len() == QUERIES_MAX {
            feeds.pop_front();
        }
        let feed = Arc::default();
        feeds.push_back((query.to_owned(), Arc::clone(&feed)));
        feed
    }
}
