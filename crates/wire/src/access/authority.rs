//! Messages about certificates: issuing, renewal, join tokens and the rotation of the authority. Protocol level 2.
//!
//! Expiry is measured in the cluster's *age*: the seconds for which it has run with a quorum and a signing key. No
//! wall clock affects the age, and it stands still while the cluster is off.

use holdfast_types::{LogIndex, NodeId, ServerId};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::ops::RangeInclusive;

const DAY: u64 = 24 * 3600;
/// The default lifetime of a server's certificate, in seconds.
pub const LIFETIME_DEFAULT: u64 = 90 * DAY;
/// The lifetimes that an administrator may set, in seconds. The shortest is for tests.
pub const LIFETIMES: RangeInclusive<u64> = 10..=3650 * DAY;
/// The longest lifetime of a join token, in seconds.
pub const TOKEN_LIFETIME_MAX: u64 = DAY;
/// Starts the line of a `ca.pem` that holds its generation. PEM parsers skip it.
const GENERATION_LINE: &str = "Generation: ";

/// Whom a certificate names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Holder {
    Metadata(ServerId),
    Storage(NodeId),
    /// A mount or a plugin.
    Client(u64),
    /// An operator's tool.
    Admin(u64),
}

impl Holder {
    /// Whether it is a server. Only their certificates expire; a client's credential has an expiry of its own.
    pub const fn is_server(self) -> bool {
        matches!(self, Self::Metadata(_) | Self::Storage(_))
    }
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Metadata(id) => write!(f, "metadata server {}", id.0),
            Self::Storage(id) => write!(f, "storage node {}", id.0),
            Self::Client(id) => write!(f, "client-{id}"),
            Self::Admin(id) => write!(f, "admin-{id}"),
        }
    }
}

/// When a certificate expires. All fields are in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Validity {
    /// The cluster's age when it was issued.
    pub issued: u64,
    /// How long it lasts.
    pub lifetime: u64,
    /// The Unix time from which its X.509 end date is counted. Only release 0.1.0 enforces that date.
    pub wall: u64,
}

impl Validity {
    /// The seconds left at this age; 0 once it has expired.
    pub const fn left(self, age: u64) -> u64 {
        self.issued.saturating_add(self.lifetime).saturating_sub(age)
    }

    /// Whether its holder renews it: after a third of its lifetime by either clock, or if the lifetime was changed.
    /// The age is lower than at the issue after a restore.
    pub const fn is_due(self, age: u64, wall: u64, lifetime: u64) -> bool {
        lifetime != self.lifetime
            || age.abs_diff(self.issued) >= lifetime / 3
            || wall.saturating_sub(self.wall) >= lifetime / 3
    }

    /// The `wall` of its successor. A clock that was set back does not move the end date into the past.
    pub fn next_wall(self, age: u64, wall: u64) -> u64 {
        wall.max(self.wall.saturating_add(age.saturating_sub(self.issued)))
    }
}

/// The progress of a rotation. Both authorities are trusted in every phase but `Settled`.
///
/// ```text
/// Settled ──rotate──▶ Announced ──▶ Issuing ──finish──▶ Switching ──▶ Settled
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// There is one authority.
    Settled,
    /// The servers learn of the next authority, which signs nothing yet.
    Announced,
    /// The next authority signs for clients. Servers keep the certificates that all clients trust.
    Issuing,
    /// The next authority signs for everybody.
    Switching,
}

/// The authorities that the cluster trusts. Of two values, the greater is the newer.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Trust {
    /// Rises whenever an authority is added or dropped.
    pub generation: u64,
    /// The progress of a rotation.
    pub phase: Phase,
    /// Rises with every change.
    pub version: u64,
    /// The lifetime of servers' certificates, in seconds.
    pub lifetime: u64,
    /// The authority's certificate, in PEM.
    pub current: String,
    /// Its successor's, during a rotation.
    pub next: Option<String>,
}

impl Trust {
    /// The text of a `ca.pem`.
    pub fn roots(&self) -> String {
        let line = if self.generation == 0 { String::new() } else { format!("{GENERATION_LINE}{}\n", self.generation) };
        format!("{line}{}{}", self.current, self.next.as_deref().unwrap_or_default())
    }

    /// Splits the text of a `ca.pem` into its generation and its certificates.
    pub fn parse_roots(text: &str) -> (u64, &str) {
        let parts = text.strip_prefix(GENERATION_LINE).and_then(|rest| rest.split_once('\n'));
        parts.and_then(|(number, rest)| Some((number.trim().parse().ok()?, rest))).unwrap_or((0, text))
    }

    /// The certificate of the authority that signs for `holder`.
    pub fn signer(&self, holder: Holder) -> &str {
        self.next.as_deref().filter(|_| self.next_signs_for(holder)).unwrap_or(&self.current)
    }

    /// Whether the next authority signs for `holder`.
    pub fn next_signs_for(&self, holder: Holder) -> bool {
        self.phase >= if holder.is_server() { Phase::Switching } else { Phase::Issuing }
    }
}

/// A private key in PEM. It is never printed.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

/// The authorities with their keys. Only metadata servers have it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signing {
    /// The public part.
    pub trust: Trust,
    /// The key of `trust.current`.
    pub key: Secret,
    /// The key of `trust.next`.
    pub next_key: Option<Secret>,
}

/// What metadata servers tell each other, and keep on disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Custody {
    /// `None` until the server has got a signing key.
    pub signing: Option<Signing>,
    /// The cluster's age, in milliseconds.
    pub age_ms: u64,
}

/// What every process follows.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Bulletin {
    /// The authorities.
    pub trust: Trust,
    /// The cluster's age, in seconds.
    pub age: u64,
}

/// What a process says about its own certificate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The generation of the authorities that it trusts.
    pub generation: u64,
    /// Whether the next authority of that generation has signed its certificate.
    pub by_next: bool,
    /// Whether it would have the same certificate and authorities after a restart.
    pub saved: bool,
    /// `None` if its certificate does not expire.
    pub validity: Option<Validity>,
}

/// A process as a metadata server knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sighting {
    /// Whom its certificate names.
    pub holder: Holder,
    /// The address that it is connected from. `None` if it is not connected.
    pub remote: Option<String>,
    /// Its last report. Release 0.1.0 sends none.
    pub report: Option<Report>,
}

/// A request for a certificate. The private key stays with the applicant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Application {
    /// An uncompressed point on the curve P-256.
    pub public_key: Vec<u8>,
    /// See [`Validity::wall`].
    pub wall: u64,
}

/// A new certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certified {
    /// The certificate, in PEM.
    pub certificate: String,
    /// The text of the `ca.pem` that belongs to it.
    pub roots: String,
}

/// What a join token stands for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// Whom the new host's certificate will name.
    pub holder: Holder,
    /// The text of its `config.toml` or `cluster.toml`.
    pub config: String,
}

/// A change of the authorities.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Sets the lifetime of servers' certificates, in seconds.
    Lifetime(u64),
    /// Begins a rotation.
    Announce {
        /// The next authority's certificate, in PEM.
        certificate: String,
        key: Secret,
    },
    /// Enters the phase that follows.
    Advance,
}

/// A request to one metadata server. Any of them may be answered with `Refused` or `Unavailable`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr, strum::VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum AuthorityRequest {
    /// Any process reports on its certificate. Answer: `Bulletin` or `NoKey`.
    Poll(Report),
    /// Any process asks for another certificate with its own name. Answer: `Certified` or `NoKey`.
    Renew(Application),
    /// An administrator asks for anybody's certificate, or a provisioner for a node plugin's. Answer: `Certified` or
    /// `NoKey`.
    Issue {
        /// Whom it will name.
        holder: Holder,
        /// The holder's key.
        application: Application,
    },
    /// A metadata server shares what it holds. Answer: `Custody`.
    Exchange(Box<Custody>, Report),
    /// The authorities, and who has which certificate. Answer: `Survey`.
    Survey,
    /// An administrator hands over the key of the authority that the cluster already trusts. Answer: `Done`.
    Import(Secret),
    /// An administrator changes the authorities, if they are still at `version`. Answer: `Done` or `NoKey`.
    Change {
        /// The version that the administrator has seen.
        version: u64,
        change: Change,
    },
    /// An administrator creates a join token, which only this server will accept. Answer: `Certified`, for the token's
    /// key, or `NoKey`.
    Invite {
        /// What the token stands for.
        invitation: Invitation,
        /// The token's lifetime, in seconds.
        lifetime: u64,
        /// The token's key.
        application: Application,
    },
    /// The bearer of a join token uses it up. Answer: `Joined`.
    Join(Application),
    // ---- feature level 6 ----
    /// Whether a departed host's keys have ended. Answer: `Done`, `NoKey`, or `Unavailable` until then.
    Departure {
        host: u64,
        /// A version of the roster that has its departure.
        roster: LogIndex,
    },
}

/// Answers to [`AuthorityRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AuthorityAnswer {
    /// The change is durable on this server.
    Done,
    /// The request is invalid, for this reason.
    Refused(String),
    /// This server cannot tell whether it is up to date, as without a quorum. Ask another, or ask again.
    Unavailable,
    /// The cluster has no signing key.
    NoKey,
    /// The authorities and the age.
    Bulletin(Bulletin),
    /// A certificate.
    Certified(Certified),
    /// What the other metadata server holds.
    Custody(Box<Custody>),
    /// What a metadata server knows.
    Survey {
        /// `None` if it has no signing key.
        bulletin: Option<Bulletin>,
        /// The connected processes, the servers that have reported, and itself.
        sightings: Vec<Sighting>,
    },
    /// The new host's configuration and certificate.
    Joined(Invitation, Certified),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wall_clock_can_bring_a_renewal_forward_but_never_an_expiry() {
        let validity = Validity { issued: 100, lifetime: 90, wall: 5000 };
        assert!(!validity.is_due(129, 5029, 90) && !validity.is_due(129, 0, 90));
        assert!(validity.is_due(130, 0, 90) && validity.is_due(100, 5030, 90));
        assert!(validity.is_due(100, 5000, 60), "the lifetime was changed");
        assert!(validity.is_due(0, 5000, 90), "the cluster was restored");
        assert_eq!((validity.left(189), validity.left(190), validity.left(999)), (1, 0, 0));
        assert_eq!((validity.next_wall(130, 7), validity.next_wall(130, 9000)), (5030, 9000));
    }

    #[test]
    fn roots_carry_their_generation() {
        let (current, next) = ("old\n".to_owned(), Some("new\n".to_owned()));
        let trust = Trust { generation: 3, phase: Phase::Issuing, version: 4, lifetime: 90, current, next };
        assert_eq!(Trust::parse_roots(&trust.roots()), (3, "old\nnew\n"));
        assert_eq!(Trust::parse_roots("old\n"), (0, "old\n"));
        assert_eq!((trust.signer(Holder::Client(1)), trust.signer(Holder::Storage(NodeId(1)))), ("new\n", "old\n"));
    }
}
