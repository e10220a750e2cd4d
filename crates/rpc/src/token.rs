//! Join tokens: what a new host needs to reach one metadata server, to recognize it, and to be admitted once.
//!
//! A token holds a throw-away certificate with its key, so joining uses mutual TLS like every other connection, and no
//! server reads a request from an anonymous peer. That certificate has no rights but to redeem its invitation. The token
//! also holds the authorities' certificates, which pins them.

use crate::ca::Issued;
use crate::error::IdentityError;
use crate::identity::Identity;
use crate::keyring::{certificates, private_key};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use holdfast_wire::codec;
use rustls::pki_types::PrivatePkcs8KeyDer;

const PREFIX: &str = "holdfast1_";

/// The server's id and address, and in DER the certificate, its key and the authorities.
type Fields = (u64, String, Vec<u8>, Vec<u8>, Vec<Vec<u8>>);

/// A parsed token.
pub struct Token {
    /// The id of the metadata server that accepts it.
    pub server: u64,
    /// That server's `HOST:PORT`.
    pub address: String,
    /// The identity to connect with. It trusts only the pinned authorities.
    pub bearer: Identity,
}

impl Token {
    /// Makes the text of a token. It is a secret.
    ///
    /// # Errors
    /// [`IdentityError::Pem`].
    pub fn encode(server: u64, address: &str, bearer: &Issued) -> Result<String, IdentityError> {
        let certificate = certificates("certificate", &bearer.certificate)?[0].to_vec();
        let roots = certificates("authority", &bearer.authority)?.iter().map(|root| root.to_vec()).collect();
        let fields: Fields =
            (server, address.into(), certificate, private_key(&bearer.key)?.secret_der().to_vec(), roots);
        Ok(format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(codec::encode(&fields))))
    }

    /// Parses the text of a token. White space is ignored, because terminals and mail wrap long lines.
    ///
    /// # Errors
    /// [`IdentityError::Unfit`], which does not quote the text.
    pub fn parse(text: &str) -> Result<Self, IdentityError> {
        let parse = || {
            let text: String = text.split_whitespace().collect();
            let bytes = URL_SAFE_NO_PAD.decode(text.strip_prefix(PREFIX)?).ok()?;
            let (server, address, certificate, key, roots): Fields = codec::decode(&bytes).ok()?;
            let key = PrivatePkcs8KeyDer::from(key).into();
            let roots = roots.into_iter().map(Into::into).collect();
            let bearer = Identity::from_der(vec![certificate.into()], key, roots, Default::default()).ok()?;
            Some(Self { server, address, bearer })
        };
        parse().ok_or_else(|| {
            let remedy = "copy the whole output of `holdfast admin token create`";
            IdentityError::Unfit(format!("the join token is incomplete or damaged; {remedy}"))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ca::Authority;
    use crate::role::{PeerIdentity, Role};
    use holdfast_types::ClusterId;

    #[test]
    fn a_token_survives_line_breaks_but_not_truncation() {
        let who = PeerIdentity { role: Role::Client, id: u64::MAX };
        let bearer = Authority::create(ClusterId(5)).expect("made").issue(who).expect("issued");
        let text = Token::encode(2, "host:4100", &bearer).expect("encoded");
        let token = Token::parse(&format!(" {}\r\n{}\n", &text[..80], &text[80..])).expect("parsed");
        assert_eq!((token.server, token.address.as_str(), token.bearer.me()), (2, "host:4100", who));
        for bad in ["", PREFIX, &text[1..], &text[..text.len() - 4]] {
            assert!(Token::parse(bad).is_err());
        }
    }
}
