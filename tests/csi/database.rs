//! A database in a pod. Repeated publishes do not disturb it, and when its node is abandoned under load, another node
//! continues with intact data.

use crate::orchestrator::{MIB, OnNode, create, gone, publish, unpublish};
use crate::world::{LIMIT, World, world};
use holdfast_csi_driver::proto::volume_capability::access_mode::Mode;
use holdfast_tests::postgres::{PROGRAMS, Postgres};
use holdfast_tests::process::suspend_group;
use holdfast_tests::report::long;
use holdfast_tests::{can_mount, note, skip, until};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A folder on a node's own disk, for the database's socket and log.
fn local(world: &World, node: &str) -> PathBuf {
    let folder = world.place(node, "local");
    std::fs::create_dir(&folder).expect("made");
    folder
}

/// A server's main process and its children.
fn processes(server: &Postgres) -> Vec<Pid> {
    let text = std::fs::read_to_string(server.pid_file()).expect("it runs");
    let first = text.lines().next().expect("a number").to_owned();
    let others = std::fs::read_to_string(format!("/proc/{first}/task/{first}/children")).expect("read");
    let number = |word: &str| word.parse().ok().and_then(Pid::from_raw).expect("a process");
    std::iter::once(first.as_str()).chain(others.split_whitespace()).map(number).collect()
}

/// Runs a client load for the given seconds.
fn load(server: &Arc<Postgres>, seconds: &'static str) -> tokio::task::JoinHandle<anyhow::Result<String>> {
    let server = Arc::clone(server);
    // Without `-n` each run begins with an empty history.
    tokio::task::spawn_blocking(move || server.run(&["pgbench", "-n", "-c", "4", "-j", "2", "-T", seconds]))
}

/// Freezes all processes of a node until dropped, so that they also resume when the test fails.
struct Frozen {
    mount: Pid,
    others: Vec<Pid>,
}

impl Frozen {
    fn new(mount: Pid, others: Vec<Pid>) -> Self {
        suspend_group(mount).expect("stopped");
        for process in &others {
            kill_process(*process, Signal::STOP).expect("stopped");
        }
        Self { mount, others }
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        // It is fine if the process has already exited.
        let _ = kill_process_group(self.mount, Signal::CONT);
        for process in self.others.iter().rev() {
            let _ = kill_process(*process, Signal::CONT);
        }
    }
}

async fn publish_again_and_again(world: &mut World, on_a: &OnNode) {
    for round in 0..100 {
        let mut driver = world.connect("a");
        let again = driver.controller.controller_publish_volume(publish(&on_a.volume, "a", on_a.mode)).await;
        assert_eq!(again.expect("attached").into_inner().publish_context, on_a.context, "the same generation");
        driver.node.node_stage_volume(on_a.stage()).await.expect("staged");
        driver.node.node_publish_volume(on_a.publish(false)).await.expect("published");
        if round % 10 == 5 {
            world.kill("a");
            world.start_driver("a");
        }
    }
}

fn has_ended(process: Pid) -> anyhow::Result<()> {
    let there = Path::new("/proc").join(process.as_raw_nonzero().to_string());
    anyhow::ensure!(!there.exists(), "process {process:?} exists");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_busy_database_fails_over_from_a_frozen_node() {
    let name = "database::a_busy_database_fails_over_from_a_frozen_node";
    if !long() {
        return skip(name, "takes a minute and a half; HOLDFAST_TEST_LONG=1 runs it");
    }
    if !can_mount(name, &PROGRAMS) {
        return;
    }
    let Some(mut world) = world(name) else { return };
    let (mut a, mut b) = (world.connect("a"), world.connect("b"));
    let locals = ["a", "b"].map(|node| local(&world, node));
    let mut on_a = OnNode::new(&world, "database", "a", Mode::SingleNodeWriter);
    a.controller.create_volume(create("database", 2048 * MIB)).await.expect("made");
    on_a.up(&mut a).await;
    let old = Arc::new(Postgres::create(&on_a.target, &locals[0]));
    old.start();
    old.run(&["pgbench", "-i", "-q", "-s", "3"]).expect("filled");
    let work = load(&old, "30");
    publish_again_and_again(&mut world, &on_a).await;
    assert!(!work.is_finished(), "all publishes happened under load");
    let said = work.await.expect("no panic").expect("the database was not disturbed");
    assert!(said.contains("number of failed transactions: 0"), "{said}");

    // Freeze everything on the database's node.
    let interrupted = load(&old, "120");
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!(!interrupted.is_finished(), "it works");
    let mut others = processes(&old);
    let database = others[0];
    others.extend(world.driver("a").pid().and_then(Pid::from_raw));
    let frozen = Frozen::new(world.group_of_mount(&on_a.staging), others);
    let begun = Instant::now();
    b.controller.controller_unpublish_volume(unpublish("database", "a")).await.expect("fenced");
    let mut on_b = OnNode::new(&world, "database", "b", Mode::SingleNodeWriter);
    on_b.up(&mut b).await;
    let new = Postgres::of(&on_b.target, &locals[1]);
    // The file names a process of another host. In this test both hosts are one machine, so that process exists.
    std::fs::remove_file(new.pid_file()).expect("removed");
    new.start();
    note(&format!("a database goes on {:.1?} after its node was given up, recovery included", begun.elapsed()));
    new.check();
    new.run(&["pgbench", "-n", "-c", "4", "-j", "2", "-T", "5"]).expect("the database keeps running");

    drop(frozen);
    assert!(interrupted.await.expect("no panic").is_err(), "its clients saw no failure");
    until("the old database to end", LIMIT, || has_ended(database)).expect("the database must fail without its files");
    new.check();
    new.stop("fast").expect("stopped");
    new.check_pages();

    on_a.down(&mut world.connect("a")).await;
    on_b.down(&mut b).await;
    gone(&mut b, "database").await;
    for folder in locals {
        std::fs::remove_dir_all(folder).expect("removed");
    }
    world.assert_nothing_left(&[]);
}
