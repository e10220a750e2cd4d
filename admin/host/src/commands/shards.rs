//! `holdfast host shards`: tells the registrar how many metadata shards the hosts are to run.

use crate::caller::Caller;
use crate::local::host_dir::HostDir;
use crate::local::services::Services;
use crate::membership::growth::{INVITE, more_hosts};
use crate::protocol::Request;
use anyhow::Result;
use holdfast_types::ShardId;

/// Returns once the number is durable. The registrar then adds the servers.
pub async fn run(host_dir: &HostDir, last: ShardId) -> Result<()> {
    let record = host_dir.member()?;
    let request = Request::Shards { secret: record.secret.clone(), last };
    let missing: usize = Caller::of_administrator(host_dir, &record)?.ask(&request).await?;
    println!("the number of metadata shards is set to {}; `holdfast status` shows their servers", last.0);
    if missing > 0 {
        println!("Three servers for each shard need {}. {INVITE}", more_hosts(missing));
    }
    if !Services::of(host_dir).has_systemd() {
        eprintln!("Without systemd, repeat `holdfast host join` on the other hosts to see what to start there.");
    }
    Ok(())
}
