//! Makes the tokens with which hosts join. One admits any number of hosts until it expires.
//!
//! A token is a [`Token`]: a throw-away certificate that no server gives any right, and the registrars' addresses. Every
//! registrar accepts it while the roster has its id.

use crate::caller::Caller;
use crate::local::admin_keys;
use crate::local::host_dir::{HostDir, Record};
use crate::local::roster_file;
use crate::protocol::{AdminCommand, IssuedToken, Request};
use anyhow::{Result, ensure};
use holdfast_config::Span;
use holdfast_rpc::ca::{self, Applicant};
use holdfast_rpc::token::Token;
use holdfast_rpc::{PeerIdentity, Role};
use holdfast_setup::join::REGISTRAR_TOKEN;
use holdfast_wire::authority::TOKEN_LIFETIME_MAX;
use holdfast_wire::hosts::Permit;

/// Makes a token. Standard output gets only the command, so that a script can pass it on.
///
/// Every shell has `echo` built in, so the token is no argument of any process, where `ps` would show it.
pub async fn print_join_command(
    host_dir: &HostDir,
    record: &Record,
    is_for_clients: bool,
    lifetime: Span,
) -> Result<()> {
    let token = create(host_dir, record, is_for_clients, lifetime).await?;
    if is_for_clients {
        eprintln!("Within {lifetime}, run this as root on each host that only mounts. Keep it secret:");
        println!("echo {token} | holdfast host join --client");
    } else {
        eprintln!(
            "Within {lifetime}, run this as root on each new host, and add --disk DIR for each disk. Keep it secret:"
        );
        println!("echo {token} | holdfast host join");
    }
    Ok(())
}

async fn create(host_dir: &HostDir, record: &Record, is_for_clients: bool, lifetime: Span) -> Result<String> {
    let seconds = lifetime.0.as_secs();
    ensure!((1..=TOKEN_LIFETIME_MAX).contains(&seconds), "--expires {lifetime}: a token lasts between 1 s and 24 h");
    let bearer = Applicant::new()?;
    let application = bearer.application();
    let id = ca::key_id(&application).bearer();
    let permit = Permit { is_for_clients, until: ca::wall_clock() + seconds };
    let issued = if roster_file::change_if_present(host_dir, || roster_file::add_token(host_dir, id, permit))?.is_some()
    {
        let certified = admin_keys::certify(host_dir, PeerIdentity { role: Role::Client, id }, &application, None)?;
        IssuedToken { registrars: vec![record.own_registrar()], certified }
    } else {
        let command = AdminCommand::CreateToken { id, is_for_clients, seconds, application };
        Caller::of_administrator(host_dir, record)?
            .ask(&Request::Admin { secret: record.secret.clone(), command })
            .await?
    };
    Ok(Token::encode(REGISTRAR_TOKEN, &issued.registrars.join(","), &bearer.complete(issued.certified))?)
}
