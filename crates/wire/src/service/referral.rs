//! How a follower leads a caller to a metadata server that the caller has never heard of.
//!
//! Callers learn of new servers from the map, which only the leader gives out. A caller that was away while a server
//! joined and won an election could therefore reach no leader. So [`MetadataError::NotLeader`] has the address of the
//! server that it names as its payload, for callers that speak protocol level 3.

use crate::codec;
use crate::metadata::{Answer, MetadataError};
use holdfast_types::ServerId;
use serde::{Deserialize, Serialize};

/// The payload of an answer that names another server as the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Referral {
    pub leader: ServerId,
    /// Its `HOST:PORT`.
    pub address: String,
}

impl Referral {
    /// The server that an answer names as the leader.
    pub fn subject(answer: &Answer) -> Option<ServerId> {
        match answer.result {
            Err(MetadataError::NotLeader { hint }) => hint,
            _ => None,
        }
    }

    /// The referral in the payload of a metadata server's answer, if it has one.
    pub fn from_payload(payload: &[u8]) -> Option<Self> {
        if payload.is_empty() {
            return None;
        }
        codec::decode(payload).ok()
    }
}
