//! `holdfast host remove`: takes another host out of the cluster, and says what that host still knows.

use crate::caller::{Caller, Unanswered};
use crate::commands::leave::{Confirm, Waiting};
use crate::compat::succession;
use crate::local::host_dir::Home;
use crate::local::paths::host_command;
use crate::membership::last_copy::STRANDED;
use crate::membership::tokens;
use crate::protocol::{Described, Order, Request};
use anyhow::{Result, bail, ensure};
use holdfast_args::{HostRemoval, TOKEN_LIFETIME};
use holdfast_client::Cluster;
use holdfast_setup::layout;
use holdfast_types::escape;
use holdfast_wire::hosts::{Host, Purpose, Stage};
use std::path::Path;

/// Runs the command. `rotate` gets the cluster file, and the removed host with its id.
pub async fn run(
    home: &Home,
    removal: &HostRemoval,
    confirm: Confirm<'_>,
    rotate: impl AsyncFnOnce(&Path, u64, &Host) -> Result<()>,
) -> Result<()> {
    let record = home.member()?;
    let registrar = Caller::of_administrator(home, &record)?;
    let request = |order| Request::Order { secret: record.secret.clone(), order };
    let describe = request(Order::Describe { host: removal.id.clone() });
    let Described { id, host, standing } = match registrar.ask(&describe).await {
        Err(error) if matches!(error.downcast_ref(), Some(Unanswered::OnlyFirst)) => {
            let id = succession::inherit(home, &record, &removal.id, confirm).await?;
            registrar.ask(&request(Order::Describe { host: id.to_string() })).await?
        }
        answer => answer?,
    };
    ensure!(
        record.storage != Some(id),
        "host {id} is this host; run `holdfast host leave`, or remove it on another voter"
    );
    if host.stage == Stage::Member {
        let label = format!("{} {}", host.profile.name, standing.address);
        let warning = if standing.is_needed { " It has the only replica of some groups." } else { "" };
        let label = escape::line(label.trim());
        confirm(&format!("This removes host {id} ({label}) permanently, and ends its mounts.{warning}"))?;
    }
    registrar.ask::<()>(&request(Order::Remove { id })).await?;
    if host.credential.is_some() {
        await_revocation(home, id).await?;
    }
    let mut waiting = Waiting::new();
    let Described { host, standing, .. } = loop {
        let now: Described = registrar.ask(&request(Order::Describe { host: id.to_string() })).await?;
        let is_cut_off = !now.standing.votes && !now.standing.is_up;
        // A rotation does not wait for the rebuild, and a last replica would hold that up for ever.
        if ((removal.rotate_ca || now.standing.is_needed) && is_cut_off) || waiting.is_over(&now.standing).await? {
            break now;
        }
    };
    match standing.stage {
        Stage::Left => {
            println!("host {id} was removed; if it runs again, `holdfast host leave` there deletes its files")
        }
        Stage::Member | Stage::Leaving => {
            println!("host {id} was removed, and the other hosts are rebuilding its data")
        }
        Stage::Lost => println!("host {id} was removed; its data is rebuilt once another has joined, at any address"),
    }
    if standing.is_needed {
        println!("Some groups wait, because it has their only replica. {STRANDED}");
    }
    if removal.rotate_ca {
        if standing.is_up {
            bail!(
                "storage node {id} runs, and would get a new certificate; switch host {id} off, and repeat this command"
            );
        }
        registrar.ask::<()>(&request(Order::RevokeTokens)).await?;
        rotate(&home.cluster_path(), id, &host).await?;
    } else {
        let shares = !standing.is_shared_revoked && !standing.never_shared;
        let remedy = host_command(home.directory(), &format!("remove {id} --rotate-ca"));
        match kept_key(&host, shares) {
            Some(key) => println!("It still has {key}. If it may be in the wrong hands, run: {remedy}"),
            None => {
                println!("Its credential is revoked. `holdfast host token --revoke` ends the tokens that it may know.")
            }
        }
    }
    if host.has_servers() {
        println!("Its disks may still hold file data, which Holdfast does not encrypt.");
    }
    if standing.stage == Stage::Lost {
        tokens::print_join_command(home, &record, false, TOKEN_LIFETIME).await?;
    }
    Ok(())
}

/// The strongest key of a removed host that the cluster still accepts.
fn kept_key(host: &Host, shares: bool) -> Option<&'static str> {
    if host.has_voted {
        Some("the cluster's signing key, because it had a vote, and can make itself any certificate")
    } else if shares {
        Some("any key of the shared credential client-1 that it has had, which mounts until client-1 is revoked")
    } else {
        (host.stage == Stage::Lost)
            .then_some("the key of its storage node, which receives new data if it runs before it is replaced")
    }
}

/// Waits until the storage nodes refuse the host's mounts.
async fn await_revocation(home: &Home, id: u64) -> Result<()> {
    let mut file = home.cluster_file()?;
    layout::prefer_admin_certificate(&mut file);
    if let Err(error) = holdfast_client::revoke(&Cluster::connect(&file)?, &Purpose::Mount.name(id)).await {
        eprintln!("holdfast: warning: not all servers have confirmed the end of its mounts: {error}");
    }
    Ok(())
}
