//! The tokens with which hosts join. One admits any number of hosts until it expires. Times are seconds since 1970.

use holdfast_wire::hosts::{Permit, Roster, TokenMakers};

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

/// Records that a host has made these tokens.
pub fn attribute(roster: &mut Roster, tokens: impl IntoIterator<Item = u64>, host: u64) {
    let TokenMakers(mut makers) = makers(roster);
    makers.extend(tokens.into_iter().map(|token| (token, host)));
    makers.retain(|token, _| roster.tokens.contains_key(token));
    roster.extensions.set(&TokenMakers(makers));
}

/// Ends the tokens that a host has made.
pub fn end_those_of(roster: &mut Roster, host: u64) {
    let TokenMakers(makers) = makers(roster);
    roster.tokens.retain(|token, _| makers.get(token) != Some(&host));
}

fn makers(roster: &Roster) -> TokenMakers {
    roster.extensions.get().ok().flatten().unwrap_or_default()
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_tokens_of_a_departing_host_end() {
        let mut roster = Roster::default();
        for (token, maker) in [(10, 1), (11, 2), (12, 1)] {
            add(&mut roster, token, Permit { is_for_clients: false, until: 9 }, 0).expect("added");
            attribute(&mut roster, [token], maker);
        }
        end_those_of(&mut roster, 1);
        assert!(roster.tokens.keys().eq([&11]));
    }
}
