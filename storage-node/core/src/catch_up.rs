//! Resync progress for the log: one line when a large resync begins, one per minute, and one at the end.
//!
//! Progress is tracked per target node (`ResyncProgress`), because groups resync a few at a time and a line for each
//! would say less. A resync begins with the first byte copied. It ends once no group led here has had a syncing member
//! on that node for a while. Small resyncs are not logged.

use holdfast_types::{Instant, NodeId};
use std::collections::BTreeMap;
use std::time::Duration;

/// A resync is first reported after this many bytes. Smaller ones end before an operator would look.
const MUCH: u64 = 64 << 20;
/// Interval between reports, however little is copied.
const EVERY: Duration = Duration::from_mins(1);
/// A resync ends after this long with no group left. When groups move, the next ones are assigned within seconds.
const IDLE_AFTER: Duration = Duration::from_secs(10);
/// How often the remaining groups are counted.
const LOOK: Duration = Duration::from_secs(1);

/// The stage of a resync that a report describes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    /// The resync has become large or long enough to log.
    Begun,
    /// Another minute has passed.
    GoesOn,
    /// No group is left, or the node is gone.
    Ended,
}

/// Resync progress of one target node, across the groups that this node is primary of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CatchUp {
    pub node: NodeId,
    /// The reason for this report.
    pub moment: Moment,
    /// Bytes copied since the beginning.
    pub bytes: u64,
    /// Groups completed since the beginning.
    pub groups: u64,
    /// Groups that the map still lists as syncing.
    pub groups_left: u64,
    /// Time since the first copy. In the final report, time until no group was left.
    pub took: Duration,
    /// The bytes that remain, extrapolated from the completed groups. `None` until one has completed.
    pub bytes_left: Option<u64>,
    /// The same estimate of the time that remains.
    pub time_left: Option<Duration>,
}

#[derive(Debug)]
struct ResyncProgress {
    began: Instant,
    bytes: u64,
    groups: u64,
    /// The last time at which a group was still syncing.
    seen: Instant,
    /// When it was last reported.
    said: Option<Instant>,
}

/// Resync progress by target node.
#[derive(Debug, Default)]
pub(crate) struct Resyncs {
    nodes: BTreeMap<NodeId, ResyncProgress>,
    looked: Instant,
}

impl Resyncs {
    /// Counts bytes sent to a syncing member.
    pub(crate) fn copied(&mut self, node: NodeId, bytes: u64, now: Instant) {
        let new = ResyncProgress { began: now, bytes: 0, groups: 0, seen: now, said: None };
        self.nodes.entry(node).or_insert(new).bytes += bytes;
    }

    /// Counts a group whose member has caught up.
    pub(crate) fn caught_up(&mut self, node: NodeId) {
        if let Some(progress) = self.nodes.get_mut(&node) {
            progress.groups += 1;
        }
    }

    /// Returns the reports that are due. `left` counts the groups led here that have a syncing member on a node.
    pub(crate) fn look(&mut self, now: Instant, left: impl Fn(NodeId) -> u64) -> Vec<CatchUp> {
        let mut news = Vec::new();
        if self.nodes.is_empty() || now.since(self.looked) < LOOK {
            return news;
        }
        self.looked = now;
        self.nodes.retain(|node, progress| {
            let groups_left = left(*node);
            if groups_left > 0 {
                progress.seen = now;
            }
            let ended = now.since(progress.seen) >= IDLE_AFTER;
            let moment = match progress.said {
                Some(_) if ended => Some(Moment::Ended),
                Some(said) => (now.since(said) >= EVERY).then_some(Moment::GoesOn),
                None if ended => None,
                None => (progress.bytes >= MUCH || now.since(progress.began) >= EVERY).then_some(Moment::Begun),
            };
            if let Some(moment) = moment {
                progress.said = Some(now);
                news.push(progress.at(*node, moment, groups_left));
            }
            !ended
        });
        news
    }
}

impl ResyncProgress {
    fn at(&self, node: NodeId, moment: Moment, groups_left: u64) -> CatchUp {
        let bytes = self.bytes;
        let groups = self.groups;
        let took = self.seen.since(self.began);
        let part = (groups > 0).then(|| groups_left as f64 / groups as f64);
        let bytes_left = part.map(|part| (bytes as f64 * part) as u64);
        let time_left = part.map(|part| took.mul_f64(part));
        CatchUp { node, moment, bytes, groups, groups_left, took, bytes_left, time_left }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(3);

    fn at(seconds: u64) -> Instant {
        Instant(seconds * 1_000_000_000)
    }

    #[test]
    fn a_long_resync_is_logged_at_start_each_minute_and_at_the_end() {
        let mut resync_progress = Resyncs::default();
        let mut news = Vec::new();
        // Eight groups of 100 MiB, 20 s each.
        for second in 1..=200 {
            let left = 8u64.saturating_sub((second - 1) / 20);
            if left > 0 {
                resync_progress.copied(NODE, 5 << 20, at(second));
            }
            if second % 20 == 0 && left > 0 {
                resync_progress.caught_up(NODE);
            }
            news.extend(resync_progress.look(at(second), |_| left).into_iter().map(|news| (second, news)));
        }
        let moments: Vec<_> = news.iter().map(|(second, news)| (*second, news.moment)).collect();
        let begun = Moment::Begun;
        let on = Moment::GoesOn;
        let ended = Moment::Ended;
        assert_eq!(moments, [(13, begun), (73, on), (133, on), (170, ended)]);
        assert_eq!(news[0].1.bytes_left, None, "no group is done yet");
        let bytes = news[2].1.bytes_left.expect("six are done");
        let time = news[2].1.time_left.expect("six are done");
        assert_eq!((news[2].1.groups, news[2].1.groups_left), (6, 2));
        assert!((200 << 20..240 << 20).contains(&bytes) && (40..50).contains(&time.as_secs()), "{bytes} {time:?}");
        let last = news[3].1;
        assert_eq!((last.bytes, last.groups, last.took.as_secs()), (800 << 20, 8, 159));
        assert!(resync_progress.nodes.is_empty());
    }

    #[test]
    fn a_small_resync_is_not_logged() {
        let mut resync_progress = Resyncs::default();
        for second in 1..100 {
            if second % 20 == 1 {
                resync_progress.copied(NODE, 1 << 20, at(second));
            }
            assert_eq!(resync_progress.look(at(second), |_| u64::from(second % 20 < 5)), []);
        }
    }
}
