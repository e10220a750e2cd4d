//! `holdfast host token`: makes a join token, or revokes all.

use crate::caller::Caller;
use crate::local::host_dir::HostDir;
use crate::local::roster_file;
use crate::membership::tokens;
use crate::protocol::{AdminCommand, Request};
use anyhow::Result;
use holdfast_args::HostToken;

/// Runs `holdfast host token`.
pub async fn run(host_dir: &HostDir, token: &HostToken) -> Result<()> {
    let record = host_dir.member()?;
    if !token.revoke {
        return tokens::print_join_command(host_dir, &record, token.client, token.expires).await;
    }
    if roster_file::change_if_present(host_dir, || roster_file::revoke_tokens(host_dir))?.is_none() {
        let request = Request::Admin { secret: record.secret.clone(), command: AdminCommand::RevokeTokens };
        Caller::of_administrator(host_dir, &record)?.ask::<()>(&request).await?;
    }
    println!("all tokens are revoked; the hosts that have joined stay");
    Ok(())
}
