//! Mounts keep shared files safe in a cluster of release 0.5.0 whose upgrade is not finalized, and which so gives no turns
//! at files. The checks are in `unfinalized.py`.

use crate::released_data::{PROGRAMS, SHARD_2, present, unpacked};
use anyhow::Result;
use holdfast_tests::command::{holdfast, repository};
use holdfast_tests::site::{LIMIT, SERVERS};
use holdfast_tests::{Told, can_mount, until};
use rustix::process::{Pid, Signal, kill_process};
use std::process::Command;

#[test]
fn shared_files_are_as_safe_as_in_release_0_5() -> Result<()> {
    if !can_mount("unfinalized::shared_files_are_as_safe_as_in_release_0_5", &PROGRAMS) {
        return Ok(());
    }
    let (mut site, program) = (unpacked("0.5.0", "clean"), holdfast()?);
    let servers = present(&site, &[&SERVERS[..], &SHARD_2[..]].concat());
    site.start(&servers, &program)?;
    assert_eq!(site.admin_json(&["upgrade", "status"])?["feature_level"], 5);
    site.admin(&["volume", "create", "unfinalized"])?;
    let paths = [site.mount("first", &program, "unfinalized", "noatime")?, site.folder().join("second")];
    let script = repository().join("tests/cluster/unfinalized.py");
    let mut checks = Told::start(Command::new("python3").arg("-IB").arg(script).args(paths));
    loop {
        match checks.answers.recv_timeout(LIMIT)?.as_str() {
            "next check" => {}
            "alone" => drop(site.mount("second", &program, "unfinalized", "noatime")?),
            "kill the worker" => {
                let worker = until("a worker", LIMIT, || site.process("first")?.worker())?;
                kill_process(Pid::from_raw(worker).expect("a process"), Signal::KILL)?;
            }
            last => {
                assert_eq!(last, "failed: []");
                return Ok(());
            }
        }
        checks.begin("done");
    }
}
