//! The data disks alone bring a cluster back.

use super::{Host, LIMIT, hosts, regrow, three, token};
use anyhow::{Context, Result, ensure};
use holdfast_tests::command::Said;
use holdfast_tests::{can_mount, until};
use holdfast_types::ShardId;
use holdfast_wire::metadata_copy::{DIRECTORY, MANIFEST, Manifest, directory_of};
use std::path::PathBuf;
use std::time::SystemTime;

impl Host {
    /// The directory of its storage node.
    fn store(&self) -> Result<PathBuf> {
        Ok(std::fs::read_dir(self.disk("a"))?.next().context("the disk is empty")??.path())
    }

    fn manifest_path(&self) -> Result<PathBuf> {
        Ok(self.store()?.join(directory_of(ShardId::VOLUMES)).join(MANIFEST))
    }

    fn manifest(&self) -> Result<Manifest> {
        Manifest::unseal(&std::fs::read(self.manifest_path()?)?).context("no manifest yet")
    }

    /// Waits until its copy has all that was committed before the call.
    fn await_copy(&self) -> Result<()> {
        let now = SystemTime::UNIX_EPOCH.elapsed()?.as_secs() as i64;
        until("a current copy", LIMIT, || {
            ensure!(self.manifest()?.current_at.seconds > now + 1, "the copy is older");
            Ok(())
        })
    }

    fn lose_system(&mut self) -> Result<()> {
        self.switch_off()?;
        Ok(std::fs::remove_dir_all(&self.directory)?)
    }

    fn restore(&self, options: &[&str]) -> Result<Said> {
        self.must(&[&["restore", "--address", &self.address, "--disk", &self.disk("a")], options].concat())
    }

    fn join_restore(&mut self, begun: &Said) -> Result<()> {
        self.start(&self.must(&["join", &token(begun)?, "--address", &self.address, "--disk", &self.disk("a")])?)
    }
}

#[test]
fn the_newest_copy_on_any_data_disk_is_restored_and_an_outdated_one_is_refused() -> Result<()> {
    let name = "hosts::data_disks::the_newest_copy_on_any_data_disk_is_restored_and_an_outdated_one_is_refused";
    if !can_mount(name, &[]) {
        return Ok(());
    }
    let [mut first, mut second, mut third, ..] = hosts::<12>()?;
    three([&mut first, &mut second, &mut third])?;
    first.await_copy()?;

    // The first host's copy lacks a file, and the third host can write none.
    let blocked = third.store()?.join(DIRECTORY);
    third.await_copy()?;
    std::fs::rename(&blocked, blocked.with_file_name(".aside"))?;
    std::fs::write(&blocked, "")?;
    first.switch_off()?;
    second.in_volume("main", "mkdir d; echo kept > d/kept; sync d/kept")?;
    second.shows("has no current copy of the metadata on a data disk")?;
    second.await_copy()?;
    [&mut first, &mut second, &mut third].into_iter().try_for_each(Host::lose_system)?;
    std::fs::remove_file(&blocked)?;
    third.refuses(&["restore", "--address", &third.address, "--disk", &third.disk("a")], &second.address)?;

    // The first host's copy is a minute old, so it does not do without the second host.
    let mut old = first.manifest()?;
    old.current_at.seconds -= 60;
    std::fs::write(first.manifest_path()?, old.seal())?;
    let begun = first.restore(&["--without-storage", "2"])?;
    first.start(&begun)?;
    third.join_restore(&begun)?;
    first.shows("is outdated: the cluster went on for")?;
    second.join_restore(&begun)?;
    regrow(&mut [&mut first, &mut second, &mut third], "healthy\n")?;
    assert_eq!(third.in_volume("main", "echo later > later; sync later; cat d/kept")?, "kept\n");

    // The restored cluster keeps copies too.
    third.await_copy()?;
    [&mut first, &mut second, &mut third].into_iter().try_for_each(Host::lose_system)?;
    let begun = third.restore(&[])?;
    third.start(&begun)?;
    [&mut first, &mut second].into_iter().try_for_each(|host| host.join_restore(&begun))?;
    regrow(&mut [&mut third, &mut first, &mut second], "healthy\n")?;
    assert_eq!(first.in_volume("main", "cat d/kept later")?, "kept\nlater\n");
    Ok(())
}
