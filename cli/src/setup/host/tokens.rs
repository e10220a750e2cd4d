//! `holdfast host token`: the tokens with which hosts join. One admits any number of hosts until it expires.
//!
//! A token has the form of [`Token`]: a throw-away certificate that no server gives any right. The registrar accepts it
//! while the first host has a file with its id.

use super::home::{self, Home, Record};
use crate::args::HostToken;
use crate::setup::join::REGISTRAR_TOKEN;
use crate::setup::random;
use anyhow::{Context, Result, ensure};
use holdfast_config::Span;
use holdfast_rpc::ca::{self, Authority};
use holdfast_rpc::token::Token;
use holdfast_rpc::{PeerIdentity, Role};
use holdfast_wire::authority::TOKEN_LIFETIME_MAX;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// What a token allows.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Permit {
    /// Whether its hosts may only mount.
    pub is_for_clients: bool,
    /// In seconds since 1970.
    until: u64,
}

/// Runs `holdfast host token`.
pub fn run(home: &Home, token: &HostToken) -> Result<()> {
    let record = home.record_of_first()?;
    if token.revoke {
        home::remove(&home.own("tokens"))?;
        println!("all tokens are revoked; the hosts that have joined stay");
        return Ok(());
    }
    print_join_command(home, &record, token.client, token.expires)
}

/// Makes a token. Standard output gets only the command, so that a script can pass it on.
pub fn print_join_command(home: &Home, record: &Record, is_for_clients: bool, lifetime: Span) -> Result<()> {
    let token = create(home, record, is_for_clients, lifetime)?;
    if is_for_clients {
        eprintln!("Within {lifetime}, run this as root on each host that only mounts. Keep it secret:");
        println!("holdfast host join {token} --client");
    } else {
        eprintln!(
            "Within {lifetime}, run this as root on each new host, and add --disk DIR for each disk. Keep it secret:"
        );
        println!("holdfast host join {token}");
    }
    Ok(())
}

fn create(home: &Home, record: &Record, is_for_clients: bool, lifetime: Span) -> Result<String> {
    let seconds = lifetime.0.as_secs();
    ensure!((1..=TOKEN_LIFETIME_MAX).contains(&seconds), "--expires {lifetime}: a token lasts between 1 s and 24 h");
    for path in home::entries(&home.own("tokens"), |name| name.ends_with(".json")) {
        if home::read::<Permit>(&path)?.is_some_and(|permit| permit.until < ca::wall_clock()) {
            home::remove(&path)?;
        }
    }
    // No credential has such an id.
    let id = random::next_u128()? as u64 | 1 << 63;
    let bearer = authority(home)?.issue(PeerIdentity { role: Role::Client, id })?;
    home::write(&path(home, id), &Permit { is_for_clients, until: ca::wall_clock() + seconds })?;
    Ok(Token::encode(REGISTRAR_TOKEN, &record.registrar, &bearer)?)
}

/// The key in ca/, with the authorities that this host trusts now.
pub fn authority(home: &Home) -> Result<Authority> {
    let file = home.cluster_file()?;
    let key = home.directory().join("ca/ca.key");
    let remedy = || format!("cannot use {}; put the cluster's current signing key there", key.display());
    let roots = std::fs::read_to_string(&file.tls.authority).context("cannot read the cluster's ca.pem")?;
    Authority::open(file.cluster, roots, &std::fs::read_to_string(&key).with_context(remedy)?).with_context(remedy)
}

fn path(home: &Home, id: u64) -> PathBuf {
    home.own("tokens").join(format!("{id:x}.json"))
}

/// What the bearer of a certificate may do. `None` unless it is that of a valid token.
pub fn permit(home: &Home, bearer: PeerIdentity) -> Result<Option<Permit>> {
    let permit = home::read::<Permit>(&path(home, bearer.id))?;
    Ok(permit.filter(|permit| bearer.role == Role::Client && ca::wall_clock() <= permit.until))
}
