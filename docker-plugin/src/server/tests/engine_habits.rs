//! What the real engine does beyond the documented protocol: how it takes errors of `Get`, and how it repeats ids.

use super::*;
use crate::catalog::{Guess, UNKNOWN_NAME_WAIT};
use crate::engine_api::fake::with_engine;

fn db(id: &str) -> Value {
    json!({ "Name": "db", "ID": id })
}

async fn with_db() -> Served {
    let served = Served::new().await;
    served.must("Create", json!({ "Name": "db" })).await;
    served
}

fn is_mounted(served: &Served) -> bool {
    served.memory.state.lock().mounted.contains("db")
}

#[tokio::test]
async fn known_volumes_are_listed_but_not_removed_during_an_outage() {
    let served = with_db().await;
    served.memory.state.lock().is_down = true;
    let served = served.restarted().await;
    let got = served.must("Get", json!({ "Name": "db" })).await;
    assert!(got["Volume"]["Status"]["error"].as_str().is_some_and(|error| error.contains("no leader")), "{got}");
    assert_eq!(served.must("List", json!({})).await["Volumes"], json!([{ "Name": "db", "Mountpoint": "" }]));
    served.must("Path", json!({ "Name": "db" })).await;
    assert!(served.refused("Remove", json!({ "Name": "db" })).await.contains("no leader"));
    served.must("Get", json!({ "Name": "db" })).await;

    served.memory.state.lock().is_down = false;
    served.memory.state.lock().failing.insert("usage", "the leader has changed");
    served.must("Get", json!({ "Name": "db" })).await;
}

#[tokio::test]
async fn mount_and_unknown_get_wait_out_an_outage() {
    let served = with_db().await;
    let unseen = Volume { name: "unseen".into(), ..served.memory.state.lock().volumes["db"].clone() };
    served.memory.state.lock().volumes.insert("unseen".into(), unseen);
    for (call, body) in [("Mount", db("one")), ("Get", json!({ "Name": "unseen" }))] {
        let before = served.memory.state.lock().unanswered;
        served.memory.state.lock().is_down = true;
        tokio::join!(served.must(call, body), async {
            wait_until(|| served.memory.state.lock().unanswered > before + 1).await;
            served.memory.state.lock().is_down = false;
        });
    }
}

#[tokio::test]
async fn a_get_that_is_repeated_without_its_body_gets_no_answer() {
    let served = Served::new().await;
    assert_eq!(served.raw_text(&request("/VolumeDriver.Get", "")).await, "");
}

#[tokio::test]
async fn a_copy_leaves_a_running_containers_mount_in_place() {
    let served = with_db().await;
    served.must("Mount", db("one")).await;
    served.must("Mount", db("one")).await;
    let served = served.restarted().await;
    served.must("Unmount", db("one")).await;
    assert!(is_mounted(&served));
    served.must("Unmount", db("one")).await;
    assert!(!is_mounted(&served));
}

#[tokio::test]
async fn an_unmatched_unmount_leaves_a_running_container_its_volume() {
    let served = with_db().await;
    served.must("Mount", db("one")).await;
    served.memory.state.lock().in_use.insert("db".into());
    served.must("Unmount", db("one")).await;
    assert!(served.refused("Remove", json!({ "Name": "db" })).await.contains("in use by 1"));
    assert!(is_mounted(&served));
    served.memory.state.lock().in_use.clear();
    assert!(!is_mounted(&served.restarted().await), "the engine sends no second Unmount");
}

#[tokio::test]
async fn a_container_stopped_during_plugin_downtime_is_counted_once() {
    let served = with_db().await;
    served.must("Mount", db("one")).await;
    let served = served.restarted().await;
    served.must("Mount", db("one")).await;
    served.must("Unmount", db("one")).await;
    assert!(!is_mounted(&served));
}

#[tokio::test]
async fn a_fenced_container_does_not_keep_the_guest_mount_of_a_copy() {
    let served = with_db().await;
    served.must("Mount", db("zombie")).await;
    served.memory.state.lock().mounted.clear();
    served.memory.state.lock().held_elsewhere.insert("db".into());
    served.must("Mount", db("zombie")).await;
    served.must("Mount", db("starting")).await;
    served.must("Unmount", db("zombie")).await;
    assert!(is_mounted(&served));
    served.must("Unmount", db("starting")).await;
    assert!(!is_mounted(&served));
}

#[tokio::test]
async fn the_mount_check_detaches_lost_guests() {
    let served = with_db().await;
    served.must("Mount", db("one")).await;
    served.memory.state.lock().with_silent_guest.insert("db".into());
    assert!(served.restarted().await.memory.state.lock().with_silent_guest.is_empty());
}

#[tokio::test]
async fn a_name_claimed_in_an_outage_is_created_or_released() {
    let ours = json!({ "containers_here": 0 });
    let answers = json!({
        "/volumes/db": { "Options": { "access": "single-writer" }, "Status": ours },
        "/volumes/used": { "Options": null, "Status": ours },
        "/volumes/local": { "Options": {} },
        "/volumes/invalid": { "Options": { "siez": "1GiB" }, "Status": ours },
        "/volumes/unanswered": "no description",
    });
    with_engine(answers, async |_, _| {
        let served = Served::new().await;
        let start = Instant::now();
        let names = [("db", true), ("used", false), ("local", false), ("invalid", true), ("unanswered", true)];
        let mut catalog = Catalog::open(&served.folder.path().join("state"));
        for (name, _) in names {
            assert_eq!(catalog.guess(name, start, start + UNKNOWN_NAME_WAIT), Guess::Exists);
        }
        catalog.save();
        let served = served.restarted().await;
        for (name, stays) in names {
            served.must("Get", json!({ "Name": name })).await;
            let mounted = served.call("Mount", json!({ "Name": name, "ID": "one" })).await;
            assert_eq!(mounted["Err"] == "", name == "db", "{mounted}");
            assert_eq!(served.call("Get", json!({ "Name": name })).await["Err"] == "", stays, "{name}");
        }
        let volumes = served.memory.state.lock().volumes.clone();
        assert_eq!((volumes.len(), volumes["db"].access), (1, Access::SingleWriter));
    })
    .await;
}
