//! `holdfast host token`: makes a join token, or revokes all.

use crate::caller::Caller;
use crate::compat::roster_file;
use crate::local::host_dir::Home;
use crate::membership::tokens;
use crate::protocol::{Order, Request};
use anyhow::Result;
use holdfast_args::HostToken;

/// Runs `holdfast host token`.
pub async fn run(home: &Home, token: &HostToken) -> Result<()> {
    let record = home.member()?;
    if !token.revoke {
        return tokens::print_join_command(home, &record, token.client, token.expires).await;
    }
    if roster_file::change_if_present(home, || roster_file::revoke_tokens(home))?.is_none() {
        let request = Request::Order { secret: record.secret.clone(), order: Order::RevokeTokens };
        Caller::of_administrator(home, &record)?.ask::<()>(&request).await?;
    }
    println!("all tokens are revoked; the hosts that have joined stay");
    Ok(())
}
