//! A pool that is full before the mount knows it: no acknowledged byte is dropped.

use super::room::mounted;
use super::world::{World, name};
use crate::{Call, ClientError, HandleId, Notice, Reply};
use holdfast_types::InodeId;
use std::time::Duration;

const DATA: [u8; 5000] = [7; 5000];
const LONG: Duration = Duration::from_secs(30);

/// A mount with the stored file "old", and with buffered bytes of the open file "f", whose pool has just filled.
fn surprised() -> (World, InodeId, HandleId) {
    let mut world = mounted(1, false, (u64::MAX, u64::MAX));
    let (_, old) = world.create("old");
    world.ask(Call::Release { handle: old }).expect("closed");
    let (inode, handle) = world.create("f");
    world.run_for(Duration::from_secs(2));
    world.service.full = true;
    world.write(handle, 0, DATA.to_vec()).expect("buffered");
    (world, inode, handle)
}

fn unlink(text: &str) -> Call {
    Call::Unlink { parent: InodeId::ROOT, name: name(text) }
}

fn has_name(world: &World, text: &str) -> bool {
    world.service.entries.contains_key(&(InodeId::ROOT, name(text)))
}

fn has_lost(world: &World) -> bool {
    world.notices.iter().any(|notice| matches!(notice, Notice::WriteLost { is_acknowledged: true, .. }))
}

#[test]
fn acknowledged_bytes_wait_for_space_with_the_removals_behind_them_while_new_writes_fail() {
    for is_killed in [false, true] {
        let (mut world, inode, handle) = surprised();
        let removal = world.start(unlink("old"));
        world.run_for(Duration::from_secs(2));
        if is_killed {
            world.kill();
        }
        world.run_for(LONG);
        assert!(world.notices.contains(&Notice::Holding { is_holding: true }));
        assert!(is_killed || has_name(&world, "old"), "a removal has overtaken the write");
        assert_eq!(world.write(handle, 5000, vec![8; 10]), Err(ClientError::NoSpace));
        assert_eq!(world.read(handle, 0, 6000), Ok(DATA.to_vec()));
        let kept: u64 = world.core.unflushed().iter().map(crate::LostFile::bytes).sum();
        assert_eq!(kept, DATA.len() as u64, "an unmount would quarantine them");

        world.service.full = false;
        world.wait(removal).expect("removed");
        assert_eq!(world.ask(Call::SyncAll), Ok(Reply::Done));
        assert_eq!((world.service.content(inode), has_name(&world, "old")), (DATA.to_vec(), false));
        world.write(handle, 5000, vec![8; 10]).expect("there is space again");
        assert!(!has_lost(&world));
    }
}

#[test]
fn acknowledged_bytes_use_the_reserve_and_new_ones_do_not() {
    let (mut world, inode, handle) = surprised();
    world.service.has_reserve = true;
    world.ask(unlink("old")).expect("removed");
    assert_eq!(world.ask(Call::SyncAll), Ok(Reply::Done));
    assert_eq!((world.service.content(inode), has_name(&world, "old")), (DATA.to_vec(), false));
    assert_eq!(world.write(handle, 5000, vec![8; 10]), Err(ClientError::NoSpace));
    world.ask(Call::Release { handle }).expect("closed");
    assert_eq!(world.ask(Call::Unmount), Ok(Reply::Done));
    assert!(!has_lost(&world) && !world.notices.contains(&Notice::Holding { is_holding: true }));
}

#[test]
fn the_removal_of_a_file_ends_the_wait_of_its_own_bytes() {
    let (mut world, _, handle) = surprised();
    world.run_for(LONG);
    world.ask(Call::Release { handle }).expect("closed");
    world.ask(unlink("f")).expect("removed");
    assert_eq!(world.ask(Call::Unmount), Ok(Reply::Done));
    assert!(!has_lost(&world));
}

#[test]
fn stores_to_a_mapping_after_its_close_wait_for_space() {
    let mut world = mounted(1, false, (u64::MAX, 0));
    let (inode, handle) = world.create("f");
    let store = Call::Write {
        handle,
        offset: 0,
        data: DATA.to_vec().into(),
        clear_set_ids: false,
        from_cache: true,
        is_direct: false,
    };
    assert_eq!(world.ask(store.clone()), Err(ClientError::NoSpace), "`close` reports this");
    world.ask(Call::Flush { handle }).expect("closed");
    let written = world.start(store);
    world.run_for(LONG);
    (world.service.full, world.service.pool) = (false, u64::MAX);
    world.wait(written).expect("stored");
    assert_eq!(world.ask(Call::SyncAll), Ok(Reply::Done));
    assert_eq!(world.service.content(inode), DATA);
}

#[test]
fn no_write_is_acknowledged_once_df_has_shown_a_full_pool() {
    let mut world = mounted(1, false, (u64::MAX, u64::MAX));
    let (_, handle) = world.create("f");
    world.service.pool = 0;
    world.ask(Call::StatVolume).expect("shown");
    assert_eq!(world.write(handle, 0, DATA.to_vec()), Err(ClientError::NoSpace));
}
