//! A mount without a lease tells the service how it is about to change a file, and asks for `strict_fence`.

use super::fake::Service;
use super::world::{World, config};
use crate::{Call, ClientError, Config, OpenMode, Reply, ZeroMode};
use std::time::Duration;

fn shared_at(level: u32, config: Config) -> World {
    let mut service = Service::new();
    service.holds_volume = false;
    service.map.feature_level = level;
    World::with(1, config, service)
}

#[test]
fn overwrites_take_a_file_and_appends_mark_their_reservation() {
    for (level, wanted) in [(4, &[][..]), (5, &["take", "take", "reserve_append"])] {
        let mut world = shared_at(level, config());
        world.mount();
        world.run_for(Duration::from_millis(100));
        let (inode, handle) = world.create("a");
        // Its reservation takes the file.
        world.write(handle, 0, vec![1; 8192]).expect("written");
        world.write(handle, 10, vec![2]).expect("written");
        world.ask(Call::Zero { handle, offset: 0, length: 5, mode: ZeroMode::KeepSize }).expect("zeroed");
        let mode = OpenMode { write: true, append: true, ..OpenMode::default() };
        let Ok(Reply::Opened { handle, .. }) = world.ask(Call::Open { inode, mode }) else { panic!("not opened") };
        world.write(handle, 0, vec![3]).expect("appended");
        assert_eq!(world.service.of_level_5, wanted, "at level {level}");
    }
}

#[test]
fn a_strict_mount_begins_only_once_the_service_knows_that() {
    let strict = || Config { strict_fence: true, ..config() };
    let mut world = shared_at(5, strict());
    world.mount();
    assert_eq!(world.service.of_level_5, ["fence_strictly"]);

    let mut world = shared_at(4, strict());
    let Err(ClientError::Refused { reason }) = world.ask(Call::Mount) else { panic!("mounted") };
    assert!(reason.contains("strict_fence") && reason.contains("upgrade finalize"), "{reason}");
    assert!(world.service.of_level_5.is_empty());
}
