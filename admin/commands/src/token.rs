//! `holdfast admin token create`: prepares a host's configuration, and leaves it with a metadata server for `join`.

use crate::common::LEADER_TIMEOUT;
use crate::output::Output;
use crate::{credential, metadata, storage};
use anyhow::{Context, Result, bail, ensure};
use holdfast_args::{Joiner, TokenCommand};
use holdfast_client::{Cluster, ClusterFile};
use holdfast_rpc::PeerIdentity;
use holdfast_rpc::ca::Applicant;
use holdfast_rpc::token::Token;
use holdfast_setup::encryption::{self, OPTIONS};
use holdfast_setup::{layout, signing};
use holdfast_types::NodeId;
use holdfast_wire::authority::{AuthorityAnswer, AuthorityRequest, Holder, Invitation};
use serde_json::json;
use std::path::Path;
use std::process::ExitCode;

/// Runs the subcommand. `path` is that of the cluster file.
pub async fn run(
    path: &Path,
    file: &ClusterFile,
    cluster: &Cluster,
    command: TokenCommand,
    output: Output,
) -> Result<ExitCode> {
    let TokenCommand::Create { expires, joiner } = command;
    let directory = layout::directory_of(path)?;
    let here = metadata::current(file, cluster).await?;
    let mut joining = None;
    let (holder, config) = match &joiner {
        Joiner::Storage { id, address } => {
            storage::check_new(cluster, *id, address, None).await?;
            let config = layout::joining_storage(&directory, &here, *id, address)?;
            (Holder::Storage(NodeId(*id)), encryption::for_cluster(cluster, config).await?)
        }
        Joiner::Metadata { id, address, shard } => {
            let new = joining.insert(metadata::new_server(cluster, &directory, *id, address, *shard).await?);
            // Otherwise a second token for the shard's first server could not tell that it is the first.
            ensure!(
                new.founds || cluster.shards(LEADER_TIMEOUT).await?.ids().contains(shard),
                "the first server of metadata shard {} has not joined yet; start it, then run this command again",
                shard.0
            );
            let config = layout::joining_metadata(&directory, &here, new)?;
            (Holder::Metadata(new.server), encryption::for_cluster(cluster, config).await?)
        }
        Joiner::Credential { name } => {
            let who = PeerIdentity::of_credential(credential::find(cluster, name).await?);
            (who.into(), credential::cluster_file(file, cluster).await?.to_toml())
        }
    };
    let lacks_source = encryption::lacks_source(&config)?;
    let bearer = Applicant::new()?;
    let lifetime = expires.0.as_secs();
    let request = AuthorityRequest::Invite {
        invitation: Invitation { holder, config },
        lifetime,
        application: bearer.application(),
    };
    let (server, AuthorityAnswer::Certified(certified)) = cluster.ask_authority(request, LEADER_TIMEOUT).await? else {
        bail!(signing::NO_KEY);
    };
    let known = file.metadata.iter().chain(&here.metadata).find(|known| known.id == server.0);
    let address = &known.context("the metadata servers have changed; run this command again")?.address;
    let token = Token::encode(server.0, address, &bearer.complete(certified))?;
    if let Some(new) = joining {
        metadata::add(path, here.clone(), cluster, new, None).await?;
    }
    eprintln!("holdfast: this token works once, within {expires}; on the new host, give it to: holdfast join DIR");
    if lacks_source {
        eprintln!("holdfast: this cluster encrypts its disks, so run that command {OPTIONS}");
    }
    output.print(&json!({ "token": token, "expires_seconds": lifetime, "server": server.0 }), &token)?;
    Ok(ExitCode::SUCCESS)
}
