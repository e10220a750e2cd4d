//! The messages about metadata shards. `NewServer` is also a command of the log.

use crate::Fixtures;
use holdfast_types::{LogIndex, MapVersion, ServerId, SessionId, ShardId, Term, VolumeId};
use holdfast_wire::admin::SessionState;
use holdfast_wire::extensions::Extensions;
use holdfast_wire::map::MapDelta;
use holdfast_wire::peer::PeerMessage;
use holdfast_wire::service_terms::ServiceTerms;
use holdfast_wire::shards::{Fact, HeldShard, NewServer, ShardList, ShardReport, ShardSummary, ShardWitness, Subject};

pub(crate) fn check(fixtures: &mut Fixtures) {
    let (shard, server) = (ShardId(2), ServerId(4));
    let volume = shard.volume(VolumeId(5));
    let new = NewServer { server, address: "10.0.0.4:4101".into(), shard, founds: true };
    fixtures.check("shards.add", &new.request(None));
    fixtures.check("shards.ids", &(volume, shard.session()));
    let service_terms = ServiceTerms::from(Term(6)).with(shard, Term(7));
    fixtures.check("shards.delta", &MapDelta { service_terms, ..MapDelta::default() });
    let facts = vec![
        (Subject::Volume(volume), Some(Fact::Used(8, 9))),
        (Subject::Dropped(volume), Some(Fact::Yes)),
        (Subject::Family(volume), Some(Fact::Followed(MapVersion(10)))),
        (Subject::Session(SessionId(11)), Some(Fact::Session(volume, SessionState::Attaching))),
        (Subject::ShortOfRoom, None),
    ];
    let report = PeerMessage::Report(ShardReport { term: Term(12), number: 13, is_whole: true, facts });
    fixtures.check("shards.reports", &[report, PeerMessage::ReportMissed]);
    let (servers, leader) = (vec![server], Some(server));
    let listed =
        ShardSummary { id: shard, servers, leader, volumes: 14, inodes: 15, exists: true, takes_volumes: false };
    let witness = ShardWitness { voters: vec![server], applied: LogIndex(16) };
    let extensions = Extensions::default().with(&HeldShard(shard)).with(&witness).with(&ShardList(vec![listed]));
    fixtures.check("shards.extensions", &extensions);
}
