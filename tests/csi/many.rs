//! Many volumes at once, and one volume published repeatedly: nothing is disturbed, and nothing leaks.

use crate::orchestrator::{MIB, OnNode, create, delete, publish, unpublish};
use crate::world::{Driver, LIMIT, World, world};
use holdfast_csi_driver::proto::volume_capability::access_mode::Mode;
use holdfast_tests::report::long;
use holdfast_tests::{note, until};
use std::collections::BTreeMap;
use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tonic::{Code, Response, Status};

/// How long a call may be retried. Many concurrent calls take a while.
const PATIENCE: Duration = Duration::from_secs(300);

/// Retries a call while the driver reports it as in progress, as orchestrators do.
async fn ask<T, F: Future<Output = Result<Response<T>, Status>>>(what: &str, call: impl Fn() -> F) -> T {
    let begun = Instant::now();
    loop {
        match call().await {
            Ok(answer) => return answer.into_inner(),
            Err(status)
                if matches!(
                    status.code(),
                    Code::Aborted | Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled
                ) && begun.elapsed() < PATIENCE => {}
            Err(status) => panic!("{what}, after {:?}: {status}", begun.elapsed()),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Makes the calls that let a pod use the volume.
async fn up(driver: Driver, mut on: OnNode) -> OnNode {
    let driver = &driver;
    ask("create", || async { driver.clone().controller.create_volume(create(&on.volume, MIB)).await }).await;
    let attach = publish(&on.volume, &on.node, on.mode);
    let attach = || async { driver.clone().controller.controller_publish_volume(attach.clone()).await };
    on.context = ask("attach", attach).await.publish_context;
    ask("stage", || async { driver.clone().node.node_stage_volume(on.stage()).await }).await;
    ask("publish", || async { driver.clone().node.node_publish_volume(on.publish(false)).await }).await;
    on
}

/// Makes the calls that remove the volume completely.
async fn down(driver: Driver, on: OnNode) {
    let driver = &driver;
    ask("unpublish", || async { driver.clone().node.node_unpublish_volume(on.unpublish()).await }).await;
    ask("unstage", || async { driver.clone().node.node_unstage_volume(on.unstage()).await }).await;
    let detach =
        || async { driver.clone().controller.controller_unpublish_volume(unpublish(&on.volume, &on.node)).await };
    ask("detach", detach).await;
    ask("delete", || async { driver.clone().controller.delete_volume(delete(&on.volume)).await }).await;
    std::fs::remove_dir(&on.staging).expect("empty");
}

/// A driver's numbers of descriptors and threads.
fn held(world: &mut World, node: &str) -> (usize, usize) {
    let pid = world.driver(node).pid().expect("it runs");
    let count = |what: &str| std::fs::read_dir(format!("/proc/{pid}/{what}")).expect("read").count();
    (count("fd"), count("task"))
}

fn logs() -> usize {
    let rows = std::fs::read_dir("/var/log/holdfast").into_iter().flatten().flatten();
    rows.filter(|row| row.file_name().to_string_lossy().contains("many-")).count()
}

#[tokio::test(flavor = "multi_thread")]
async fn many_concurrent_volumes_leak_nothing() {
    let Some(mut world) = world("many_concurrent_volumes_leak_nothing") else { return };
    let count = if long() { 200 } else { 20 };
    let before: BTreeMap<&str, _> = ["a", "b"].map(|node| (node, held(&mut world, node))).into();
    let drivers: Vec<Driver> = ["a", "b"].map(|node| world.connect(node)).into();
    let begun = Instant::now();
    let nodes = (0..count).map(|n| {
        let node = ["a", "b"][n % 2];
        OnNode::new(&world, &format!("many-{n}"), node, Mode::SingleNodeWriter)
    });
    let begin: Vec<_> = nodes.enumerate().map(|(n, on)| tokio::spawn(up(drivers[n % 2].clone(), on))).collect();
    let mut all = Vec::new();
    for one in begin {
        all.push(one.await.expect("up"));
    }
    let took_up = begun.elapsed();
    assert_eq!(world.sessions().len(), count);
    let use_one = |(n, path): (usize, PathBuf)| {
        tokio::task::spawn_blocking(move || {
            let bytes = vec![u8::try_from(n).expect("few"); 300_000];
            let mut file = std::fs::File::create(&path).expect("made");
            file.write_all(&bytes).expect("written");
            file.sync_all().expect("synced");
            assert!(std::fs::read(&path).expect("read") == bytes, "{}", path.display());
        })
    };
    let uses: Vec<_> = all.iter().map(|on| on.target.join("file")).enumerate().map(use_one).collect();
    for one in uses {
        one.await.expect("used");
    }
    let begun = Instant::now();
    let end: Vec<_> =
        all.into_iter().enumerate().map(|(n, on)| tokio::spawn(down(drivers[n % 2].clone(), on))).collect();
    for one in end {
        one.await.expect("down");
    }
    note(&format!("{count} volumes at once: used after {took_up:.1?}, gone after {:.1?}", begun.elapsed()));
    drop(drivers);
    world.assert_nothing_left(&[]);
    assert_eq!(logs(), 0, "logs of mounts that ended cleanly");
    for (node, (descriptors, threads)) in before {
        until("the drivers' descriptors and threads to return to the baseline", LIMIT, || {
            let now = held(&mut world, node);
            // The runtime keeps a few of each for later calls.
            anyhow::ensure!(
                now.0 <= descriptors + 8 && now.1 <= threads + 8,
                "{node}: {descriptors} {threads}, {now:?}"
            );
            Ok(())
        })
        .expect("no leak in a driver");
    }
    // The volumes' data is purged in the background.
    let (deleted, _) = world.cluster.admin_json(&["volume", "list", "--deleted", "--json"], LIMIT).expect("listed");
    let deleted = deleted.as_array().expect("a list");
    assert_eq!(deleted.len(), count, "each can be undeleted");
    for volume in deleted {
        world.cluster.admin(&["volume", "purge", volume["name"].as_str().expect("a name")]).expect("purged");
    }
    until("the volumes' data to be deleted", LIMIT, || {
        let (report, clean) = world.cluster.admin_json(&["fsck", "--json"], LIMIT)?;
        anyhow::ensure!(clean && report["chunks"] == 0, "{report}");
        Ok(())
    })
    .expect("no chunk is left without a file");
}

#[tokio::test(flavor = "multi_thread")]
async fn publishes_and_restarts_do_not_disturb_a_writer() {
    let Some(mut world) = world("publishes_and_restarts_do_not_disturb_a_writer") else { return };
    let on_a = OnNode::new(&world, "steady", "a", Mode::SingleNodeWriter);
    let on_a = up(world.connect("a"), on_a).await;
    let stop = Arc::new(AtomicBool::new(false));
    let writer = std::thread::spawn({
        let (stop, path) = (Arc::clone(&stop), on_a.target.join("numbers"));
        move || {
            let mut file = std::fs::File::create(&path).expect("made");
            let (mut count, mut longest) = (0u64, Duration::ZERO);
            while !stop.load(Ordering::Relaxed) {
                let begun = Instant::now();
                file.write_all(&count.to_le_bytes()).and_then(|()| file.sync_data()).expect("nothing is disturbed");
                longest = longest.max(begun.elapsed());
                count += 1;
            }
            let whole: Vec<u8> = (0..count).flat_map(u64::to_le_bytes).collect();
            assert!(std::fs::read(&path).expect("read") == whole, "{count} numbers were written");
            (count, longest)
        }
    });
    let rounds = if long() { 100 } else { 30 };
    for round in 0..rounds {
        let driver = world.connect("a");
        ask("stage", || async { driver.clone().node.node_stage_volume(on_a.stage()).await }).await;
        ask("publish", || async { driver.clone().node.node_publish_volume(on_a.publish(false)).await }).await;
        if round % 10 == 5 {
            world.kill("a");
            world.start_driver("a");
        }
    }
    stop.store(true, Ordering::Relaxed);
    let (count, longest) = writer.join().expect("the program exits successfully");
    note(&format!(
        "{count} synced writes during {rounds} publications, each tenth with a new driver, the longest took {longest:?}"
    ));
    down(world.connect("a"), on_a).await;
    world.assert_nothing_left(&[]);
}
