//! The join tokens that one metadata server has made.
//!
//! They exist only in that server's memory. So no consensus is needed to use one only once, and a restart ends them all.

use holdfast_types::Instant;
use holdfast_wire::authority::{Holder, Invitation, TOKEN_LIFETIME_MAX};
use std::collections::BTreeMap;
use std::time::Duration;

/// The most tokens at a time: one for each host of a large cluster.
const TOKENS_MAX: usize = 4096;
/// The longest configuration. One with seven metadata servers takes under 2 KiB.
const CONFIG_BYTES_MAX: usize = 16 << 10;

#[derive(Debug)]
struct Token {
    invitation: Invitation,
    until: Instant,
    /// The key that it was used for. That key may ask again, in case the answer was lost.
    used_for: Option<Vec<u8>>,
}

/// The tokens, by the name in their certificates.
#[derive(Debug, Default)]
pub struct Invitations(BTreeMap<Holder, Token>);

impl Invitations {
    /// Adds a token that lasts `seconds`, and returns the name for its certificate. No credential has such an id.
    ///
    /// # Errors
    /// Which limit it exceeds.
    pub fn add(&mut self, now: Instant, random: u64, invitation: Invitation, seconds: u64) -> Result<Holder, String> {
        self.0.retain(|_, token| now < token.until);
        if !(1..=TOKEN_LIFETIME_MAX).contains(&seconds) {
            return Err("a token lasts between 1 s and 24 h".into());
        }
        if self.0.len() >= TOKENS_MAX || invitation.config.len() > CONFIG_BYTES_MAX {
            return Err(format!(
                "a server keeps {TOKENS_MAX} tokens, with {CONFIG_BYTES_MAX} bytes of configuration each"
            ));
        }
        let bearer = Holder::Client(random | 1 << 63);
        self.0.insert(bearer, Token { invitation, until: now + Duration::from_secs(seconds), used_for: None });
        Ok(bearer)
    }

    /// Uses a token for a key.
    ///
    /// # Errors
    /// Why it is refused.
    pub fn redeem(&mut self, now: Instant, bearer: Holder, public_key: &[u8]) -> Result<Invitation, &'static str> {
        let token = self.0.get_mut(&bearer).filter(|token| now < token.until);
        let token = token.ok_or("the join token has expired, or its metadata server has restarted")?;
        if token.used_for.get_or_insert_with(|| public_key.to_vec()) != public_key {
            return Err("the join token was already used");
        }
        Ok(token.invitation.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_admits_one_key_until_it_expires() {
        let (mut tokens, invitation) =
            (Invitations::default(), Invitation { holder: Holder::Client(7), config: "x".into() });
        let at = |seconds| Instant(0) + Duration::from_secs(seconds);
        assert!(tokens.add(at(0), 1, invitation.clone(), TOKEN_LIFETIME_MAX + 1).is_err());
        let bearer = tokens.add(at(0), 1, invitation.clone(), 60).unwrap();
        assert!(tokens.redeem(at(1), Holder::Client(1), b"a").is_err());
        assert_eq!(tokens.redeem(at(1), bearer, b"a"), Ok(invitation.clone()));
        assert!(tokens.redeem(at(2), bearer, b"b").unwrap_err().contains("already used"));
        assert_eq!(tokens.redeem(at(59), bearer, b"a"), Ok(invitation));
        assert!(tokens.redeem(at(60), bearer, b"a").unwrap_err().contains("expired"));
    }
}
