//! The tokens with which hosts join. One admits any number of hosts until it expires. Times are seconds since 1970.

use holdfast_wire::hosts::{Permit, Roster};

/// The most tokens at a time: one for each host of a large cluster.
const TOKENS_MAX: usize = 4096;

/// Adds a token, and drops those that have expired.
///
/// # Errors
/// If there are too many.
pub fn add(roster: &mut Roster, id: u64, permit: Permit, now: u64) -> Result<(), String> {
    roster.tokens.retain(|_, other| now <= other.until);
    if roster.tokens.len() >= TOKENS_MAX {
        return Err(format!("{TOKENS_MAX} tokens are valid, which is the limit; run: holdfast host token --revoke"));
    }
    roster.tokens.insert(id, permit);
    Ok(())
}

/// Checks that a token admits a host.
///
/// # Errors
/// Why it does not, with the remedy.
pub fn check(permit: Option<Permit>, has_servers: bool, now: u64) -> Result<(), String> {
    let remedy = "make a new one with `holdfast host token` on a voter";
    match permit.filter(|permit| now <= permit.until) {
        None => Err(format!("the token has expired or was revoked; {remedy}")),
        Some(permit) if permit.is_for_clients && has_servers => {
            Err(format!("this token is for hosts that only mount; add --client, or {remedy}"))
        }
        Some(_) => Ok(()),
    }
}
