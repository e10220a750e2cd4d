//! Volumes that were restored or promoted from each other: which has replaced which, and which go on side by side.

use super::Site;
use crate::format::Backup;
use crate::kinship::{Relation, Restoration};
use crate::{BackupId, Live};

impl Site {
    /// A volume of another cluster that is restored from a backup at this time.
    fn restored_as(&self, name: &str, cluster: u128, backup: &Backup, seconds: i64) -> Self {
        let mut site = Self::beside(&self.process, cluster);
        site.origin.volume = name.into();
        site.leap(0, seconds);
        site.labels = Some(Restoration::labels(backup, site.origin.taken));
        site
    }

    async fn back_up_at(&mut self, seconds: i64) -> Backup {
        self.origin.taken.seconds = seconds - 1;
        self.back_up().await
    }

    async fn newer_than(&self, known: &Backup) -> Option<(BackupId, Relation)> {
        self.listing().await.newer_than(known, None).map(|newer| (newer.backup.id, newer.relation))
    }

    /// Makes a backup, and returns whether that finds a fork.
    async fn forks_at(&mut self, seconds: i64) -> bool {
        self.back_up_at(seconds).await;
        self.listing().await.fork_of(self.origin.key()).is_some()
    }
}

#[tokio::test]
async fn a_restored_volume_replaces_its_source_only_while_that_makes_no_backup() {
    for (name, relation, state) in [("db", Relation::Successor, "replaced"), ("db2", Relation::Heir, "following")] {
        let mut one = Site::new().await;
        let old = one.back_up_at(1).await;
        let last = one.back_up_at(2).await;
        let mut two = one.restored_as(name, 2, &old, 10);
        let first = two.back_up_at(11).await;
        assert_eq!(first.restored_from(), Some(old.origin.key().to_string()));
        assert_eq!(one.newer_than(&last).await, Some((first.id, relation)));
        assert_eq!(one.after(&last).await, (None, state));
        assert_eq!(one.newer_than(&first).await, None);

        let last = one.back_up_at(12).await;
        assert_eq!(one.newer_than(&last).await, (name == "db").then_some((first.id, Relation::Fork)));
        assert_eq!(one.newer_than(&first).await, Some((last.id, Relation::Relative)));
        let second = two.back_up_at(13).await;
        two.pruned().await;
        assert_eq!(one.newer_than(&last).await, Some((second.id, Relation::Relative)));
        assert_eq!(one.after(&last).await, (None, "following"));
    }
}

#[tokio::test]
async fn a_descent_outlives_the_backups_in_between_and_a_name_alone_is_none() {
    let mut one = Site::new().await;
    let point = one.back_up_at(1).await;
    let mut stranger = Site::beside(&one.process, 4);
    let foreign = stranger.back_up_at(2).await;
    assert_eq!(one.newer_than(&point).await, Some((foreign.id, Relation::Namesake)));
    assert!(!stranger.forks_at(3).await);

    let between = one.restored_as("other", 2, &point, 10).back_up_at(11).await;
    let newest = one.restored_as("db", 3, &between, 20).back_up_at(21).await;
    stranger.back_up_at(22).await;
    one.process.prune(&[point.id, between.id]).await.unwrap();
    assert_eq!(one.newer_than(&point).await, Some((newest.id, Relation::Successor)));
}

#[tokio::test]
async fn a_failback_does_not_take_a_restored_copy_for_its_partner() {
    let mut one = Site::new().await;
    let last = one.back_up_at(1).await;
    one.restored_as("db", 2, &last, 10).back_up_at(11).await;
    assert!(one.first_from("db").await.unwrap_err().contains("--source 00000002/0"));
}

#[tokio::test]
async fn after_a_failback_a_name_leads_to_the_successor_and_an_id_to_nothing_else() {
    let mut one = Site::new().await;
    let mut two = Site::beside(&one.process, 2);
    two.leap(0, 10);
    two.promote(&one.back_up_at(1).await).await;
    assert!(!two.forks_at(11).await, "the first site has stopped");
    let drill = two.back_up_at(12).await;
    one.leap(5, 20);
    one.promote(&drill).await;
    assert!(!one.forks_at(21).await, "the second site has handed back");

    let listing = one.listing().await;
    let live = Live::from([("db".into(), two.origin.key())]);
    assert_eq!(listing.to_restore(Some("db"), &live).unwrap(), drill.id);
    let relation = |text| listing.newer_than_chosen(text, drill.id).map(|(_, newer)| newer.relation);
    assert_eq!([Some("db"), None].map(relation), [Some(Relation::Successor); 2]);
    assert_eq!(relation(Some(&drill.id.to_string())), None);
}

#[tokio::test]
async fn two_sites_that_both_go_on_are_a_fork_until_one_stops() {
    for is_promoted in [true, false] {
        let mut one = Site::new().await;
        let point = one.back_up_at(1).await;
        let mut two = one.restored_as("db", 2, &point, 10);
        if is_promoted {
            two.labels = Some(Default::default());
            two.promote(&point).await;
        }
        assert!(!one.forks_at(5).await && !two.forks_at(11).await, "a backup from before the failover is no fork");
        assert!(one.forks_at(12).await);
        assert_eq!(one.newer_than(&point).await.unwrap().1, Relation::Fork, "the stale side has the later backup");
        assert_eq!([two.forks_at(13).await, two.forks_at(14).await], [true, false]);
        assert!(one.forks_at(16).await);
    }
}
