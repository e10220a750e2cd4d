//! `holdfast admin ca`: shows and rotates the certificate authority, and has certificates issued.

mod count;
mod local;
mod lockout;
mod retired;
pub mod rotation;
mod survey;

pub use count::Rotations;
pub use lockout::lock_out;

use crate::common::{LEADER_TIMEOUT, SERVER_TIMEOUT};
use crate::output::Output;
use anyhow::{Context, Result, bail};
use holdfast_args::{CaCommand, ServerKind};
use holdfast_client::{Cluster, ClusterFile, RequestError};
use holdfast_rpc::{PeerIdentity, Role, ca};
use holdfast_setup::{layout, signing};
use holdfast_types::readable;
use holdfast_wire::authority::{AuthorityRequest, Change, Phase, Secret};
use rotation::Rotation;
use serde_json::{Value, json};
use std::path::Path;
use std::process::ExitCode;
use survey::Survey;

/// Runs a subcommand. `path` is that of the cluster file.
pub async fn run(
    path: &Path,
    file: &ClusterFile,
    cluster: &Cluster,
    command: CaCommand,
    output: Output,
) -> Result<ExitCode> {
    let directory = layout::directory_of(path)?;
    let (value, text) = match command {
        CaCommand::Status => {
            let survey = Survey::take(cluster).await?;
            let (mut value, mut text) = status(&survey)?;
            retired::describe(cluster, &survey, &mut value, &mut text).await?;
            (value, text)
        }
        CaCommand::Rotate => {
            let (value, _) = status(&Rotation::prepare(path, cluster).await?.introduce(path, cluster).await?)?;
            let text = "both authorities are trusted, and running mounts and plugins get new certificates by themselves\n\
                 for each credential directory that is not in use, run: holdfast admin --cluster FILE ca renew\n\
                 then run: holdfast admin ca finish";
            (value, text.into())
        }
        CaCommand::Finish { force } => {
            let (value, _) = status(&rotation::finish(path, cluster, force).await?)?;
            (value, "the rotation is finished: only the new authority is trusted".into())
        }
        CaCommand::Renew => {
            let (generation, phase) = local::renew_all(path).await?;
            if phase == Phase::Announced {
                bail!("the new authority does not sign yet; complete `holdfast admin ca rotate`, then run this again");
            }
            (json!({ "generation": generation }), "the certificate files are up to date".into())
        }
        CaCommand::Lifetime { lifetime } => {
            let seconds = lifetime.0.as_secs();
            Survey::take(cluster).await?.change(cluster, Change::Lifetime(seconds)).await?;
            let text = format!(
                "servers' certificates now last {}; a storage node that is down for more than {} may need `admin ca issue`",
                readable::seconds(seconds),
                readable::seconds(seconds / 3 * 2)
            );
            (json!({ "lifetime_seconds": seconds }), text)
        }
        CaCommand::Issue { kind, id, out } => issue(&directory, file, cluster, kind, id, &out).await?,
        CaCommand::Import => {
            let key = Secret(signing::local_authority(&directory, file.cluster)?.key());
            cluster.ask_authority(AuthorityRequest::Import(key), LEADER_TIMEOUT).await?;
            (
                json!({ "signing": true }),
                "the metadata servers have the signing key, and renew the servers' certificates".into(),
            )
        }
    };
    output.print(&value, text)?;
    Ok(ExitCode::SUCCESS)
}

async fn issue(
    directory: &Path,
    file: &ClusterFile,
    cluster: &Cluster,
    kind: ServerKind,
    id: u64,
    out: &Path,
) -> Result<(Value, String)> {
    let role = match kind {
        ServerKind::Metadata => Role::Metadata,
        ServerKind::Storage => Role::Storage,
    };
    let who = PeerIdentity { role, id };
    if let Ok(found) = ca::Issued::load(out).map(|identity| identity.me())
        && found != who
    {
        bail!("{} holds the certificate of {found}, not of {who}; choose another directory", out.display());
    }
    let signed = match cluster.issue(who, SERVER_TIMEOUT).await {
        Err(error @ RequestError::Unavailable { .. }) => {
            eprintln!("holdfast: {error}; signing with the local key");
            None
        }
        answer => answer?,
    };
    layout::write_certificate(out, &signing::or_local(signed, directory, file.cluster, who)?)?;
    let text =
        format!("wrote the files of {who} to {}; put them in place of the server's, and restart it", out.display());
    Ok((json!({ "identity": who.to_string(), "directory": out }), text))
}

fn status(survey: &Survey) -> Result<(Value, String)> {
    let Some(bulletin) = &survey.bulletin else {
        return Ok((json!({ "signing": false }), format!("{}; until then no certificate expires", signing::NO_KEY)));
    };
    let trust = &bulletin.trust;
    let current = ca::fingerprint(&trust.current).context("the cluster's authority is damaged")?;
    let next = trust.next.as_deref().map(ca::fingerprint).transpose()?;
    let mut lines = vec![format!("authority: SHA-256 {current}")];
    lines.extend(next.iter().map(|next| format!("next authority: SHA-256 {next}")));
    lines.push(format!("servers' certificates last {}", readable::seconds(trust.lifetime)));
    let mut servers = Vec::new();
    for &holder in &survey.servers {
        let reports =
            survey.sightings.iter().filter(|seen| seen.holder == holder).filter_map(|seen| seen.report?.validity);
        let left = reports.max_by_key(|validity| validity.issued).map(|validity| validity.left(bulletin.age));
        lines.push(match left {
            None => format!("{holder}: has not reported yet"),
            Some(0) => format!("{holder}: expired"),
            Some(left) => format!("{holder}: expires in {}", readable::seconds(left)),
        });
        servers.push(json!({ "identity": PeerIdentity::from(holder).to_string(), "seconds_left": left }));
    }
    let waiting: Vec<String> = survey.obstacles().into_iter().map(|(_, text)| text).collect();
    if trust.phase != Phase::Settled {
        lines.push("a rotation is in progress; end it with: holdfast admin ca finish".into());
        lines.extend(waiting.iter().map(|text| format!("  {text}")));
    }
    lines.extend(rotation::is_restored_midway(trust).then(|| rotation::RESTORED_MIDWAY.into()));
    let value = json!({
        "signing": true, "phase": trust.phase, "generation": trust.generation, "authority": current, "next_authority": next,
        "lifetime_seconds": trust.lifetime, "servers": servers, "waiting": waiting,
    });
    Ok((value, lines.join("\n")))
}
