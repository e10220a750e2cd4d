//! `holdfast host remove`: takes another host out of the cluster, and says what that host still knows.

use crate::caller::Caller;
use crate::commands::leave::{Confirm, Departure};
use crate::commands::secrets;
use crate::local::host_dir::HostDir;
use crate::local::paths::host_command;
use crate::membership::last_copy::STRANDED;
use crate::membership::tokens;
use crate::protocol::{AdminCommand, Described, PollResponse, Request};
use anyhow::{Result, bail, ensure};
use holdfast_args::{HostRemoval, TOKEN_LIFETIME};
use holdfast_client::Cluster;
use holdfast_setup::layout;
use holdfast_types::escape;
use holdfast_wire::hosts::{Host, Purpose, Stage};
use std::path::Path;

/// Runs the command. `rotate` gets the cluster file, and the removed host with its id.
pub async fn run(
    host_dir: &HostDir,
    removal: &HostRemoval,
    confirm: Confirm<'_>,
    rotate: impl AsyncFnOnce(&Path, u64, &Host) -> Result<()>,
) -> Result<()> {
    let record = host_dir.member()?;
    let registrar = Caller::of_administrator(host_dir, &record)?;
    let request = |command| Request::Admin { secret: record.secret.clone(), command };
    let describe = request(AdminCommand::Describe { host: removal.id.clone() });
    let Described { id, host, status } = registrar.ask(&describe).await?;
    ensure!(
        record.storage != Some(id),
        "host {id} is this host; run `holdfast host leave`, or remove it on another voter"
    );
    if host.stage == Stage::Member {
        let label = format!("{} {}", host.profile.name, status.address);
        let warning = if status.is_needed { " It has the only replica of some groups." } else { "" };
        let label = escape::line(label.trim());
        confirm(&format!("This removes host {id} ({label}) permanently, and ends its mounts.{warning}"))?;
    }
    registrar.ask::<()>(&request(AdminCommand::Remove { id })).await?;
    if host.credential.is_some() {
        await_revocation(host_dir, id).await?;
    }
    // This host's certificate may change with the signing key.
    let describe = async || -> Result<Described> {
        Caller::of_administrator(host_dir, &record)?
            .ask(&request(AdminCommand::Describe { host: id.to_string() }))
            .await
    };
    let mut waiting = Departure::new();
    let Described { host, status, .. } = loop {
        let now = describe().await?;
        let is_cut_off = !now.status.votes && !now.status.is_up;
        // A rotation does not wait for the rebuild, and a last replica would hold that up for ever.
        if ((removal.rotate_ca || now.status.is_needed) && is_cut_off) || waiting.is_over(&now.status).await? {
            break now;
        }
    };
    let status = secrets::await_end(status, async || Ok(describe().await?.status)).await?;
    // A registrar of release 0.5.0 does not send this.
    let status = PollResponse { has_voted: host.has_voted, ..status };
    match status.stage {
        Stage::Left => {
            println!("host {id} was removed; if it runs again, `holdfast host leave` there deletes its files")
        }
        Stage::Member | Stage::Leaving => {
            println!("host {id} was removed, and the other hosts are rebuilding its data")
        }
        Stage::Lost => println!("host {id} was removed; its data is rebuilt once another has joined, at any address"),
    }
    if status.is_needed {
        println!("Some groups wait, because it has their only replica. {STRANDED}");
    }
    if removal.rotate_ca {
        if status.is_up {
            bail!(
                "storage node {id} runs, and would get a new certificate; switch host {id} off, and repeat this command"
            );
        }
        Caller::of_administrator(host_dir, &record)?.ask::<()>(&request(AdminCommand::RevokeTokens)).await?;
        rotate(&host_dir.cluster_path(), id, &host).await?;
    } else {
        let remedy = host_command(host_dir.path(), &format!("remove {id} --rotate-ca"));
        match secrets::kept_key(&status) {
            Some(key) => println!("It still has {key}. If it may be in the wrong hands, run: {remedy}"),
            None => {
                println!("Its credential is revoked. `holdfast host token --revoke` ends the tokens that it may know.")
            }
        }
    }
    if host.has_servers() {
        secrets::report(&status).iter().for_each(|line| println!("{line}"));
        println!("Its disks may still hold file data, which is readable unless they are encrypted.");
    }
    if status.stage == Stage::Lost {
        tokens::print_join_command(host_dir, &record, false, TOKEN_LIFETIME).await?;
    }
    Ok(())
}

/// Waits until the storage nodes refuse the host's mounts.
async fn await_revocation(host_dir: &HostDir, id: u64) -> Result<()> {
    let mut file = host_dir.cluster_file()?;
    layout::prefer_admin_certificate(&mut file);
    if let Err(error) = holdfast_client::revoke(&Cluster::connect(&file)?, &Purpose::Mount.name(id)).await {
        eprintln!("holdfast: warning: not all servers have confirmed the end of its mounts: {error}");
    }
    Ok(())
}
