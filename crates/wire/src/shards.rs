//! What a cluster with several metadata shards adds to the protocol. Feature level 3.

use crate::admin::SessionState;
use crate::extensions::{Extension, tag};
use crate::metadata::Request;
use holdfast_types::{LogIndex, MapVersion, ServerId, SessionId, ShardId, Term, VolumeId};
use serde::de::{self, Deserializer, SeqAccess, Visitor};
use serde::ser::{SerializeTuple, Serializer};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// For each shard that holds volumes, the term of its newest leader that has announced chunk removals. It fences the
/// removals of that shard's earlier leaders.
///
/// With one shard, it has the bytes of a single [`Term`], as in the releases that know no others.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceTerms {
    first: Term,
    further: BTreeMap<ShardId, Term>,
}

impl ServiceTerms {
    /// A shard's term, or 0.
    pub fn of(&self, shard: ShardId) -> Term {
        self.iter().find(|(listed, _)| *listed == shard).map_or(Term(0), |(_, term)| term)
    }

    /// Each shard with its term, ascending.
    pub fn iter(&self) -> impl Iterator<Item = (ShardId, Term)> + '_ {
        std::iter::once((ShardId::VOLUMES, self.first)).chain(self.further.iter().map(|(shard, term)| (*shard, *term)))
    }

    /// The same terms, with one shard's raised to at least `term`.
    #[must_use]
    pub fn with(mut self, shard: ShardId, term: Term) -> Self {
        let known = if shard == ShardId::VOLUMES { &mut self.first } else { self.further.entry(shard).or_default() };
        *known = term.max(*known);
        self
    }

    /// Raises each term to at least the other's.
    pub fn merge(&mut self, other: &Self) {
        *self = other.iter().fold(std::mem::take(self), |terms, (shard, term)| terms.with(shard, term));
    }

    /// What a release that knows one shard can decode. `None` if that is all there is.
    pub fn released(&self) -> Option<Self> {
        (!self.further.is_empty()).then(|| self.first.into())
    }
}

impl From<Term> for ServiceTerms {
    fn from(first: Term) -> Self {
        Self { first, further: BTreeMap::new() }
    }
}

/// In the encoding of the first term: the further ones follow. A term has 32 bits.
const HAS_FURTHER: u64 = 1 << 63;

impl Serialize for ServiceTerms {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.further.is_empty() {
            return (self.first.0 & !HAS_FURTHER,).serialize(serializer);
        }
        let mut fields = serializer.serialize_tuple(2)?;
        fields.serialize_element(&(self.first.0 | HAS_FURTHER))?;
        fields.serialize_element(&self.further)?;
        fields.end()
    }
}

impl<'de> Deserialize<'de> for ServiceTerms {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_tuple(2, TermsVisitor)
    }
}

struct TermsVisitor;

impl<'de> Visitor<'de> for TermsVisitor {
    type Value = ServiceTerms;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the terms of the shards")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut parts: A) -> Result<ServiceTerms, A::Error> {
        let short = |parts| <A::Error as de::Error>::invalid_length(parts, &self);
        let flagged: u64 = parts.next_element()?.ok_or_else(|| short(0))?;
        let further =
            if flagged & HAS_FURTHER == 0 { BTreeMap::new() } else { parts.next_element()?.ok_or_else(|| short(1))? };
        Ok(ServiceTerms { first: Term(flagged & !HAS_FURTHER), further })
    }
}

/// A metadata server that is to hold a shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewServer {
    /// An id that the cluster has never used.
    pub server: ServerId,
    /// `HOST:PORT`.
    pub address: String,
    /// The shard.
    pub shard: ShardId,
    /// The shard is new, and the server's directory is prepared to begin its log.
    pub founds: bool,
}

impl NewServer {
    /// The request that adds it. A replacement, and a server of shard 1, need only the released one.
    pub fn request(self, replaces: Option<ServerId>) -> Request {
        if self.shard == ShardId::VOLUMES || replaces.is_some() {
            return Request::AddServer { server: self.server, address: self.address, replaces };
        }
        Request::AddToShard(Box::new(self))
    }
}

/// Something that shard 0's leader needs to know about another shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Subject {
    /// Answered by [`Fact::Used`].
    Volume(VolumeId),
    /// Answered by [`Fact::Yes`] once a purged volume's rows and chunks are gone.
    Dropped(VolumeId),
    /// Answered by [`Fact::Followed`].
    Family(VolumeId),
    /// Answered by [`Fact::Session`].
    Session(SessionId),
    /// Answered by [`Fact::Yes`] while too few of the shard's servers have disk space.
    ShortOfRoom,
}

/// What a shard's table says about a [`Subject`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fact {
    /// The subject is true.
    Yes,
    /// The bytes and inodes of a volume or snapshot.
    Used(u64, u64),
    /// The version of a family that the shard has followed.
    Followed(MapVersion),
    /// A session's volume and state.
    Session(VolumeId, SessionState),
}

/// The facts of a shard that have changed, sent by its leader to shard 0's.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardReport {
    /// The term in which the sender leads.
    pub term: Term,
    /// Counts the sender's reports, so that the receiver notices a lost one.
    pub number: u64,
    /// It replaces all earlier reports.
    pub is_whole: bool,
    /// `None` withdraws a fact.
    pub facts: Vec<(Subject, Option<Fact>)>,
}

/// The shard of volumes that a server holds. A server that does not say holds shard 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldShard(pub ShardId);

impl Default for HeldShard {
    fn default() -> Self {
        Self(ShardId::VOLUMES)
    }
}

impl Extension for HeldShard {
    const TAG: u16 = tag::HELD_SHARD;
}

/// In a history report: what the sender knows about the shard that the receiver holds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardWitness {
    /// Its voters, as the sender's replica of shard 0 records them.
    pub voters: Vec<ServerId>,
    /// The highest index that the sender has seen one of them apply.
    pub applied: LogIndex,
}

impl Extension for ShardWitness {
    const TAG: u16 = tag::SHARD_WITNESS;
}

/// One shard of volumes, as shard 0's leader sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardSummary {
    /// The shard.
    pub id: ShardId,
    /// Its servers that have not left, including joining ones.
    pub servers: Vec<ServerId>,
    /// `None` if no leader has been heard of lately.
    pub leader: Option<ServerId>,
    /// Its volumes, including deleted ones.
    pub volumes: u64,
    /// Their inodes, as far as they are known.
    pub inodes: u64,
    /// Whether its first server has arrived. Until then it has no volumes, and answers nothing.
    pub exists: bool,
    /// Whether it has the servers and the leader that new volumes need.
    pub takes_volumes: bool,
}

/// In the cluster's status: all shards of volumes, ascending. Absent while there is only one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardList(pub Vec<ShardSummary>);

impl ShardList {
    /// The shard that a server holds.
    pub fn shard_of(&self, server: ServerId) -> ShardId {
        self.0.iter().find(|shard| shard.servers.contains(&server)).map_or(ShardId::VOLUMES, |shard| shard.id)
    }

    /// The shards that exist.
    pub fn ids(&self) -> Vec<ShardId> {
        let further = self.0.iter().filter(|shard| shard.exists && shard.id != ShardId::VOLUMES).map(|shard| shard.id);
        std::iter::once(ShardId::VOLUMES).chain(further).collect()
    }
}

impl Extension for ShardList {
    const TAG: u16 = tag::SHARD_LIST;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::{decode, encode};

    #[test]
    fn one_term_has_the_released_bytes_and_further_ones_follow_it() {
        let one = ServiceTerms::from(Term(300));
        assert_eq!(encode(&one), encode(&Term(300)));
        let mut several = one.clone().with(ShardId(3), Term(7)).with(ShardId(2), Term(0));
        several.merge(&ServiceTerms::default().with(ShardId(3), Term(5)));
        assert_eq!([1, 2, 3, 4].map(|shard| several.of(ShardId(shard)).0), [300, 0, 7, 0]);
        assert_eq!((several.released(), one.released()), (Some(one.clone()), None));
        for terms in [one, several] {
            let followed = (terms, 9_u8);
            assert_eq!(decode::<(ServiceTerms, u8)>(&encode(&followed)).unwrap(), followed);
        }
    }
}
