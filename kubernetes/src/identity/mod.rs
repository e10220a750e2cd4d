//! Gives each CSI node plugin an identity for its node alone.
//!
//! ```text
//! node plugin ──CertificateSigningRequest──▶ API server ──adds who asked, on which node──▶ CSI controller
//!      ▲                                                                                        │
//!      └──────────── the certificate, and a Secret with the cluster's addresses and authority ──┘
//! ```
//! `node` is the plugin's side and `issuer` the controller's. `request` and `bootstrap` are the two objects between them.
//!
//! Invariants:
//! * A node's key never leaves the node.
//! * The node's name comes from the API server, which takes it from the pod's token. Nothing that a plugin says counts.
//! * The Secret holds keys only while the cluster cannot issue credentials, and never gets them back.

mod bootstrap;
mod issuer;
mod node;
mod request;

pub use issuer::Issuer;
pub use node::{IdentityKind, NodeIdentity};
