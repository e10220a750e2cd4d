//! The terms that fence the chunk removals of each metadata shard's leaders.

use holdfast_types::{ShardId, Term};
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
        for terms in [one, several] {
            let followed = (terms, 9_u8);
            assert_eq!(decode::<(ServiceTerms, u8)>(&encode(&followed)).unwrap(), followed);
        }
    }
}
