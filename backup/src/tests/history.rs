//! Backups across the breaks in a volume's history: their order, what a prune keeps, and what a standby follows.

mod kinship;

use super::model::{ROOT, Volume, name};
use super::world::{Process, World};
use crate::course::{Course, Obstacle};
use crate::format::{Backup, BackupId, Folder, Origin};
use crate::{Control, Keep, Listing, Live, descent};
use holdfast_types::{ClusterId, InodeId, LogIndex, Timestamp, VolumeId};
use holdfast_wire::branches::{BRANCHES_LABEL, Branches, Cause, DESCENT_LABEL, Descent, Moment};
use holdfast_wire::volume::Labels;
use std::sync::Arc;
use std::time::Duration;

/// The file that each volume starts with.
const TABLE: InodeId = InodeId(2);

/// A volume `db` with its metadata. A clone of it is a metadata backup.
#[derive(Clone)]
struct Site {
    process: Process,
    files: Volume,
    /// `None` for a release that records no history.
    labels: Option<Labels>,
    /// Its last snapshot.
    origin: Origin,
}

impl Site {
    async fn new() -> Self {
        Self::beside(&World::new(1 << 20).open().await, 1)
    }

    fn beside(process: &Process, cluster: u128) -> Self {
        let mut files = Volume::new();
        files.file("table", b"rows");
        let origin = Origin { cluster: ClusterId(cluster << 96), volume: "db".into(), ..Origin::default() };
        Self { process: process.clone(), files, labels: Some(Labels::new()), origin }
    }

    fn now(&self) -> Moment {
        self.origin.position(0).moment
    }

    fn leap(&mut self, serial: u64, seconds: i64) {
        self.origin.snapshot = VolumeId(serial);
        self.origin.taken.seconds = seconds;
    }

    fn start(&mut self, cause: Cause, intact_until: Option<Moment>) {
        let now = self.now();
        if let Some(labels) = &mut self.labels {
            Branches::start(labels, LogIndex(cause as u64), cause, now, intact_until);
        }
    }

    /// The restore of this metadata backup at a time, after which the ids go on from `serial`.
    fn restored(&self, serial: u64, seconds: i64, is_intact: bool) -> Self {
        let mut site = self.clone();
        site.origin.taken.seconds = seconds;
        site.start(Cause::MetadataRestore, is_intact.then(|| self.now()));
        site.leap(serial, seconds);
        site
    }

    async fn promote(&mut self, point: &Backup) {
        let position = self.listing().await.history(point.origin.key()).position(point);
        let mut descent = Descent::of(&descent::of_point(point, position));
        descent.add_ancestor(point.origin.cluster, point.origin.source);
        descent.write(self.labels.as_mut().unwrap());
        self.files = self.process.restore(point.id, false).await.unwrap().0;
        self.start(Cause::Replacement, None);
        self.start(Cause::Promotion, Some(self.now()));
    }

    fn overwrite(&mut self, data: &[u8]) {
        let file = self.files.change(TABLE);
        file.write(0, data);
        file.mtime = Timestamp { nanos: 1, ..self.origin.taken };
    }

    async fn back_up(&mut self) -> Backup {
        self.leap(self.origin.snapshot.0 + 1, self.origin.taken.seconds + 1);
        self.back_up_snapshot(&self.origin).await
    }

    async fn back_up_snapshot(&self, origin: &Origin) -> Backup {
        let labels = self.labels.as_ref().map(|labels| descent::of_snapshot(labels, origin)).unwrap_or_default();
        let files = Arc::new(self.files.clone());
        crate::create::create(&self.process.bucket, files, origin, &labels, &Control::default()).await.unwrap().backup
    }

    async fn listing(&self) -> Listing {
        self.process.bucket.listing().await.unwrap()
    }

    /// Prunes with a rule that keeps one backup, and returns what is left of this volume.
    async fn pruned(&self) -> Vec<BackupId> {
        self.process.prune_by(Keep::default(), Duration::ZERO).await.unwrap();
        self.listing().await.of(self.origin.key()).map(|backup| backup.id).collect()
    }

    async fn accept(&self) {
        let positions = self.listing().await.history(self.origin.key()).to_accept();
        self.process.bucket.mark(Folder::Accepted, &positions).await.unwrap();
    }

    fn course<'a>(&self, source: &'a str, point: Option<&Backup>) -> Course<'a> {
        Course {
            source,
            own: self.origin.key(),
            descent: self.labels.as_ref().map(Descent::of).unwrap_or_default(),
            followed: point.map(|point| point.origin.key()),
            point: point.cloned(),
            may_lack_data: false,
            is_released: false,
        }
    }

    /// The next backup of a standby elsewhere that has this point, and its state afterwards.
    async fn after(&self, point: &Backup) -> (Option<BackupId>, &'static str) {
        let listing = self.listing().await;
        let (next, obstacle) = Self::beside(&self.process, 99).course("db", Some(point)).next(&listing).unwrap();
        let state = match obstacle {
            None => "following",
            Some(Obstacle::Held(_)) => "held",
            Some(Obstacle::Replaced(_)) => "replaced",
            Some(Obstacle::Other(_)) => "failed",
        };
        (next.map(|backup| backup.id), state)
    }

    /// The first backup that this volume would apply as a standby.
    async fn first_from(&self, source: &str) -> Result<BackupId, String> {
        let listing = self.listing().await;
        self.course(source, None).next(&listing).map(|(next, _)| next.unwrap().id).map_err(|error| error.to_string())
    }
}

#[tokio::test]
async fn the_newest_backup_is_on_the_last_branch_although_its_id_and_its_time_went_back() {
    let mut site = Site::new().await;
    let first = site.back_up().await;
    let mistaken = site.restored(9000, 500, true).back_up().await;
    let mut site = site.restored(5000, 400, true);
    site.overwrite(b"new");
    let newest = site.back_up().await;
    let of_old_snapshot = site.back_up_snapshot(&first.origin).await;
    assert_eq!(site.process.ids().await, [first.id, of_old_snapshot.id, mistaken.id, newest.id]);
    assert_eq!(site.pruned().await, [newest.id]);
    site.files.remove_name(ROOT, &name("table"));
    let later = site.back_up().await;
    assert_eq!(site.pruned().await, [later.id]);
    for point in [first, mistaken, newest] {
        assert_eq!(site.after(&point).await, (Some(later.id), "following"), "the verdict outlives the backups");
    }
}

#[tokio::test]
async fn each_kind_of_loss_holds_the_last_backup_and_the_standby_until_it_is_accepted() {
    let changes: [fn(&mut Volume); 5] = [
        |files| _ = files.file("later", b""),
        |files| files.add_name(ROOT, name("tablet"), TABLE),
        |files| files.change(TABLE).write(0, b"ROWS"),
        |files| files.touch(TABLE).owner.0 = 0o600,
        |files| _ = files.touch(TABLE).xattrs.insert("user.a".into(), "b".into()),
    ];
    for change in changes {
        let mut site = Site::new().await;
        let first = site.back_up().await;
        let saved = site.clone();
        change(&mut site.files);
        let last = site.back_up().await;
        let mut site = saved.restored(1000, 100, true);
        site.back_up().await;
        let newest = site.back_up().await;
        assert_eq!(site.pruned().await, [last.id, newest.id]);
        assert_eq!(site.after(&first).await, (Some(last.id), "held"));
        assert_eq!(site.after(&last).await, (None, "held"));
        let released = Course { is_released: true, ..Site::beside(&site.process, 2).course("db", Some(&last)) };
        assert_eq!(released.next(&site.listing().await).unwrap(), (Some(&newest), None));
        let damaged = Course { may_lack_data: true, is_released: false, ..released };
        assert_eq!(damaged.next(&site.listing().await).unwrap().0, Some(&last), "fetching again crosses no break");
        site.accept().await;
        assert_eq!(site.pruned().await, [newest.id]);
        assert_eq!(site.after(&last).await, (Some(newest.id), "following"));

        change(&mut site.files);
        let second_last = site.back_up().await;
        let newest = saved.restored(500, 200, true).back_up().await;
        assert_eq!(site.pruned().await, [second_last.id, newest.id], "a decision covers no later loss");
        assert_eq!(site.after(&last).await, (Some(second_last.id), "held"));
    }
}

#[tokio::test]
async fn changes_after_a_break_need_no_decision_only_if_it_has_lost_no_file() {
    for is_intact in [true, false] {
        let mut site = Site::new().await;
        let last = site.back_up().await;
        let mut site = site.restored(1000, 100, is_intact);
        site.files.remove_name(ROOT, &name("table"));
        site.back_up().await;
        assert_eq!(site.pruned().await.contains(&last.id), !is_intact);
    }
}

#[tokio::test]
async fn a_write_after_a_restore_does_not_hide_the_loss_of_a_moved_volume() {
    for has_moved in [false, true] {
        let mut site = Site::new().await;
        let mut restored = site.restored(1000, 100, true);
        site.origin.family = VolumeId(has_moved.into());
        site.overwrite(b"before");
        let last = site.back_up().await;
        restored.overwrite(b"after");
        restored.back_up().await;
        assert_eq!(restored.pruned().await.contains(&last.id), has_moved);
    }
}

#[tokio::test]
async fn zeros_in_place_of_lost_data_displace_nothing_and_the_right_data_ends_the_hold() {
    let mut site = Site::new().await;
    let good = site.back_up().await;
    site.leap(5, 5);
    site.start(Cause::DataLoss, None);
    site.overwrite(&[0; 4]);
    let of_old_snapshot = site.back_up_snapshot(&site.origin).await;
    assert_eq!(site.pruned().await, [good.id, of_old_snapshot.id]);
    assert_eq!(site.after(&good).await.0, None);
    site.files.change(TABLE).is_damaged = true;
    site.back_up().await;
    assert_eq!(site.after(&good).await, (None, "failed"));
    site.files.change(TABLE).is_damaged = false;
    site.back_up().await;
    let labels = site.labels.take();
    let by_old_release = site.back_up().await;
    site.labels = labels;
    assert_eq!(site.after(&good).await, (None, "held"));
    assert!(site.pruned().await.starts_with(&[good.id]) && site.pruned().await.ends_with(&[by_old_release.id]));
    assert_eq!(site.after(&good).await, (None, "held"));
    site.overwrite(b"rows");
    let repaired = site.back_up().await;
    assert_eq!(site.pruned().await, [repaired.id]);
    assert_eq!(site.after(&good).await, (Some(repaired.id), "following"));
}

#[tokio::test]
async fn snapshots_that_are_backed_up_after_a_loss_are_held() {
    let mut site = Site::new().await;
    let snapshots = [1, 2].map(|serial| {
        site.leap(serial, serial as i64);
        site.origin.clone()
    });
    site.start(Cause::DataLoss, None);
    let good = site.back_up_snapshot(&snapshots[0]).await;
    site.overwrite(&[0; 4]);
    let zeros = site.back_up_snapshot(&snapshots[1]).await;
    assert_eq!(site.pruned().await, [good.id, zeros.id]);
    let newest = site.back_up().await;
    assert_eq!(site.pruned().await, [good.id, newest.id], "the volume has all that the second snapshot has");
    assert_eq!(site.listing().await.holds()[0].kept.backup, good.id);
    site.accept().await;
    assert_eq!(site.pruned().await, [newest.id]);
}

#[tokio::test]
async fn a_partial_backup_is_held_if_a_break_has_lost_its_sound_files() {
    let mut site = Site::new().await;
    site.back_up().await;
    let saved = site.clone();
    site.files.change(TABLE).is_damaged = true;
    site.back_up().await;
    site.files.file("later", b"only here");
    let partial = site.back_up().await;
    let mut site = saved.restored(1000, 100, true);
    let newest = site.back_up().await;
    assert_eq!(site.pruned().await, [partial.id, newest.id]);
    site.accept().await;
    assert_eq!(site.pruned().await, [newest.id]);
}

#[tokio::test]
async fn a_metadata_restore_does_not_hide_a_loss_of_data() {
    let mut site = Site::new().await;
    let good = site.back_up().await;
    let saved = site.clone();
    site.start(Cause::DataLoss, None);
    site.overwrite(&[0; 4]);
    site.back_up().await;
    let mut site = Site { files: site.files, ..saved.restored(1000, 100, true) };
    for _ in 0..2 {
        site.back_up().await;
        assert!(site.pruned().await.contains(&good.id));
        assert_eq!(site.after(&good).await, (None, "held"));
    }
}

#[tokio::test]
async fn backups_of_an_earlier_release_stay_where_their_ids_and_times_disagree() {
    let mut site = Site { labels: None, ..Site::new().await };
    let first = site.back_up().await;
    let mistaken = site.restored(9000, 100, true).back_up().await;
    assert_eq!(site.after(&first).await, (Some(mistaken.id), "following"));
    let mut site = site.restored(5000, 200, true);
    let later = site.back_up().await;
    assert_eq!(site.pruned().await, [mistaken.id, later.id]);
    site.labels = Some(Labels::new());
    site.back_up().await;
    let newest = site.back_up().await;
    assert_eq!(site.pruned().await, [mistaken.id, later.id, newest.id]);
    assert_eq!(site.after(&mistaken).await, (None, "held"));
    assert_eq!(site.after(&later).await, (Some(newest.id), "following"));
    site.accept().await;
    assert_eq!(site.pruned().await, [newest.id]);
    assert_eq!(site.after(&mistaken).await, (Some(newest.id), "following"));
}

#[tokio::test]
async fn a_failback_follows_the_history_and_keeps_the_backup_of_stranded_writes() {
    for is_stranded in [false, true] {
        let mut one = Site::new().await;
        let mut two = Site::beside(&one.process, 2);
        let mut staging = Site::beside(&one.process, 3);
        assert!(two.first_from("db").await.unwrap_err().contains("there is no backup"));
        let mut last = one.back_up().await;
        assert_eq!(two.first_from("db").await, Ok(last.id));
        let foreign = staging.back_up().await;
        assert_eq!(one.after(&last).await, (None, "following"));
        assert!(two.first_from("db").await.unwrap_err().contains("--source 00000001/0 or --source 00000003/0"));
        assert!(one.first_from("db").await.unwrap_err().contains("--source"), "its partner has no backup yet");
        assert_eq!(one.first_from("00000003/0").await, Ok(foreign.id));

        two.promote(&last).await;
        two.overwrite(b"at two");
        two.back_up().await;
        assert_eq!(one.after(&last).await, (None, "replaced"), "a third site learns of the failover");
        if is_stranded {
            one.files.file("stranded", b"at one");
            last = one.back_up().await;
            staging.back_up().await;
            assert!(one.first_from("db").await.unwrap_err().contains("since the last backup"));
        }
        let handed_back = two.back_up().await;
        staging.back_up().await;
        assert_eq!(one.first_from("db").await, Ok(handed_back.id));
        one.promote(&handed_back).await;
        let newest = one.back_up().await;
        assert_eq!(two.first_from("db").await, Ok(newest.id));
        assert_eq!(one.pruned().await.contains(&last.id), is_stranded);
    }
}

#[tokio::test]
async fn a_standby_moves_only_forward_to_complete_backups_of_one_volume() {
    let mut site = Site::new().await;
    let old = site.back_up().await;
    let point = site.back_up().await;
    site.back_up_snapshot(&old.origin).await;
    assert_eq!(site.after(&point).await, (None, "following"));
    let complete = site.back_up().await;
    site.files.change(TABLE).is_damaged = true;
    let partial = site.back_up().await;
    assert_eq!(site.after(&point).await, (Some(complete.id), "failed"));
    site.process.prune(&[partial.id, complete.id, point.id]).await.unwrap();
    assert_eq!(site.after(&point).await, (None, "following"));
    site.origin.source = VolumeId(20);
    site.back_up().await;
    assert_eq!(site.after(&point).await, (None, "replaced"), "the name is another volume's");
    site.process.prune(&site.process.ids().await).await.unwrap();
    assert_eq!(site.after(&point).await, (None, "failed"));
}

#[tokio::test]
async fn the_stored_texts_of_a_history_stay_as_they_are() {
    let mut site = Site::new().await;
    site.back_up().await;
    let mut site = site.restored(1000, 100, true);
    let backup = site.back_up().await;
    let texts = [&site.labels.unwrap()[BRANCHES_LABEL], &backup.labels[DESCENT_LABEL]];
    assert_eq!(
        texts,
        ["667e9dc3ca1b454c,0,metadata_restore,1-100000000000,1-1000000000", "28e210967314e167-1-1000000000"]
    );
}

#[tokio::test]
async fn a_failback_takes_no_state_from_before_the_failover() {
    let mut one = Site::new().await;
    let mut two = Site::beside(&one.process, 2);
    let old = one.back_up().await;
    two.promote(&one.back_up().await).await;
    two.overwrite(b"at two");
    let handed_back = two.back_up().await;
    one.back_up_snapshot(&old.origin).await;
    assert!(two.first_from("db").await.unwrap_err().contains("since the last backup"));
    one.files.change(TABLE).is_damaged = true;
    one.back_up().await;
    assert!(two.first_from("db").await.unwrap_err().contains("since the last backup"));
    one.promote(&handed_back).await;
    let newest = one.back_up().await;
    assert_eq!(two.first_from("db").await, Ok(newest.id));
}

#[tokio::test]
async fn a_restore_prefers_the_backup_that_a_snapshot_got_before_it_lost_data() {
    let mut site = Site::new().await;
    site.origin.name = Some("monday".into());
    let good = site.back_up().await;
    site.start(Cause::DataLoss, None);
    site.overwrite(&[0; 4]);
    let zeros = site.back_up_snapshot(&good.origin).await;
    let chosen = async |text| site.listing().await.to_restore(text, &Live::new()).unwrap();
    for text in [None, Some("db"), Some("db@monday")] {
        assert_eq!(chosen(text).await, good.id);
    }
    site.process.prune(&[good.id]).await.unwrap();
    assert_eq!(chosen(Some("db@monday")).await, zeros.id);
}

#[tokio::test]
async fn a_damaged_standby_takes_its_own_backup_again_or_a_later_one() {
    let mut site = Site::new().await;
    let point = site.back_up().await;
    let course = Course { may_lack_data: true, ..Site::beside(&site.process, 2).course("db", Some(&point)) };
    assert_eq!(course.next(&site.listing().await).unwrap(), (Some(&point), None));
    site.process.prune(&[point.id]).await.unwrap();
    let (next, obstacle) = course.next(&site.listing().await).map(|(next, why)| (next.cloned(), why)).unwrap();
    assert!(next.is_none() && format!("{obstacle:?}").contains("make a new backup"), "{obstacle:?}");
    let later = site.back_up().await;
    assert_eq!(course.next(&site.listing().await).unwrap(), (Some(&later), None));
}

#[tokio::test]
async fn a_standby_says_why_it_skips_a_snapshot_that_has_been_through_a_loss() {
    let mut site = Site::new().await;
    let point = site.back_up().await;
    site.leap(5, 5);
    site.start(Cause::DataLoss, None);
    site.back_up_snapshot(&point.origin).await;
    assert_eq!(site.after(&point).await, (None, "following"));
    site.back_up_snapshot(&site.origin).await;
    assert_eq!(site.after(&point).await, (None, "failed"));
    let newest = site.back_up().await;
    assert_eq!(site.after(&point).await, (Some(newest.id), "following"));
}
