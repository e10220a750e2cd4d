//! Group snapshots, as an operator uses them.

use crate::shards::{add_server, await_second_shard};
use anyhow::{Result, ensure};
use holdfast_tests::command::{holdfast, must, quote};
use holdfast_tests::lab::Lab;
use holdfast_tests::mount::Wanted;
use holdfast_tests::postgres::{PROGRAMS, Postgres};
use holdfast_tests::report::long;
use holdfast_tests::{Ended, can_mount, releases, until};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(90);

#[test]
fn postgres_starts_from_clones_of_a_group_that_was_taken_under_load() -> Result<()> {
    if !can_mount("snapshot_groups::postgres_starts_from_clones_of_a_group_that_was_taken_under_load", &PROGRAMS) {
        return Ok(());
    }
    let mut lab = Lab::start(1, 1);
    lab.run("volume create log");
    let [(_, data), (log_mount, log)] = ["main", "log"].map(|volume| lab.attach(volume, ""));
    let local = lab.folder().join("postgres");
    std::fs::create_dir(&local)?;
    lab.script(log_mount, &format!("chown postgres: . {}", quote(&data)));
    let server = Postgres::of(&data, &local);
    let (directory, wal) = (data.join("data").display().to_string(), log.join("wal").display().to_string());
    server.run(&[
        "initdb",
        "-D",
        &directory,
        "--waldir",
        &wal,
        "--wal-segsize=1",
        "-A",
        "trust",
        "--data-checksums",
    ])?;
    server.start();
    server.run(&["pgbench", "--initialize", "--quiet"])?;
    let committed = |server: &Postgres| -> Result<u64> {
        Ok(server.run(&["psql", "-At", "-c", "SELECT count(*) FROM pgbench_history"])?.trim().parse()?)
    };
    let (ended, mut least) = (AtomicBool::new(false), vec![0]);
    std::thread::scope(|scope| -> Result<()> {
        let _ended = Ended(&ended);
        // Checkpoints write pages that need the log, and recycle the log that older pages need.
        for load in [&["pgbench", "--no-vacuum", "--client=4", "--transactions=50"][..], &["psql", "-c", "CHECKPOINT"]]
        {
            let (server, ended) = (&server, &ended);
            scope.spawn(move || {
                while !ended.load(Ordering::Relaxed) {
                    server.run(load).expect("the load notices no group");
                }
            });
        }
        for round in 1..=if long() { 10 } else { 2 } {
            let count = until("more transactions", LIMIT, || {
                let count = committed(&server)?;
                ensure!(count > least[round - 1] + 20, "{count}");
                Ok(count)
            })?;
            least.push(count);
            lab.run(&format!("snapshot create-group {round} main log"));
        }
        Ok(())
    })?;
    server.stop("fast")?;
    for (round, least) in least.into_iter().enumerate().skip(1) {
        let [(data_mount, data), (_, log)] = ["main", "log"].map(|volume| {
            lab.run(&format!("volume create {volume}-{round} --from {volume}@{round}"));
            lab.attach(&format!("{volume}-{round}"), "")
        });
        lab.script(data_mount, &format!("rm data/postmaster.pid; ln -sfn {} data/pg_wal", quote(log.join("wal"))));
        let clone = Postgres::of(&data, &local);
        clone.start();
        assert!(committed(&clone)? >= least, "group {round} lacks committed transactions");
        clone.check();
        clone.stop("fast")?;
        clone.check_pages();
    }
    Ok(())
}

#[test]
fn a_group_is_one_instant_beside_a_mount_of_the_previous_release() -> Result<()> {
    if !can_mount("snapshot_groups::a_group_is_one_instant_beside_a_mount_of_the_previous_release", &[]) {
        return Ok(());
    }
    let mut lab = Lab::start(1, 1);
    lab.run("volume create second");
    let old = lab.prepare_mount_of(&Wanted::default())?;
    let replace_program = format!(r#"shift; exec {} "$@""#, quote(&releases::previous().program()?));
    lab.mounted(old).process().run_through(&["sh", "-c", &replace_program, "sh"]);
    lab.mounted(old).restart()?;
    let paths = [lab.mounted(old).path().to_owned(), lab.attach("second", "").1];
    let counters = [File::create(paths[0].join("counter"))?, File::create(paths[1].join("counter"))?];
    let write = |number: u64| {
        counters.iter().for_each(|file| file.write_all_at(format!("{number:12}").as_bytes(), 0).expect("written"));
    };
    write(0);
    let (ended, rounds) = (AtomicBool::new(false), if long() { 30 } else { 3 });
    std::thread::scope(|scope| {
        let _ended = Ended(&ended);
        scope.spawn(|| (1..).take_while(|_| !ended.load(Ordering::Relaxed)).for_each(write));
        for round in 0..rounds {
            lab.run(&format!("snapshot create-group {round} second main"));
        }
    });
    for round in 0..rounds {
        let mut counter = |volume| lab.within(&format!("{volume}@{round}"), "cat counter").trim().parse::<u64>();
        let (first, second) = (counter("main")?, counter("second")?);
        assert!(first == second || first == second + 1, "group {round} has {first} and {second}");
    }
    Ok(())
}

#[test]
fn each_refusal_of_a_group_has_its_remedy_and_a_group_survives_a_move() -> Result<()> {
    let mut lab = Lab::start(1, 1);
    for line in ["volume create a", "volume create gone", "volume delete gone --yes", "snapshot create a taken"] {
        lab.run(line);
    }
    add_server(&mut lab, 2)?;
    await_second_shard(&lab)?;
    // The new shard has the least load.
    lab.run("volume create far");
    let many: Vec<String> = (0..33).map(|number| format!("v{number}")).collect();
    for (arguments, remedy) in [
        ("g main a main", "volume \"main\" is repeated; name each volume of a group once"),
        ("g main none", "there is no volume \"none\"; list the volumes"),
        ("g main gone", "there is no volume \"gone\""),
        ("g far main a", "run `holdfast volume move --shard 1 far`"),
        ("taken main a", "\"a@taken\" exists; choose another name"),
        ("x/y main a", "cannot name a snapshot"),
        (&format!("g {}", many.join(" ")), "1 to 32 volumes, not 33"),
    ] {
        lab.refuses(&format!("snapshot create-group {arguments}"), remedy);
    }
    let credential = lab.folder().join("only-main");
    lab.run(&format!("credential create only-main --volume main --access write --out {}", credential.display()));
    let mut command = Command::new(holdfast()?);
    command.args(["snapshot", "create-group", "g", "main", "a", "--cluster"]).arg(credential.join("cluster.toml"));
    let denied = format!("{:#}", must(&mut command, LIMIT).expect_err("denied"));
    assert!(denied.contains("provisioner"), "{denied}");
    assert_eq!(lab.column("snapshot list --quick", "name"), ["taken"]);

    lab.run("volume move --shard 1 far");
    assert_eq!(lab.column("snapshot create-group g far main a", "volume"), ["far", "main", "a"]);
    assert_eq!(lab.run("events").matches("has the new snapshot g").count(), 3);
    let group = lab.json("snapshot list a@g --quick")[0]["group"].clone();
    lab.run("volume move --shard 2 main");
    let moved = lab.json("snapshot list main --quick")[0].clone();
    assert!(group.is_string() && moved["group"] == group && moved["group_incomplete"] == false, "{moved}");
    lab.run("snapshot delete far g --yes");
    assert!(lab.run("snapshot list main --quick").contains("incomplete group of 3"));
    Ok(())
}
