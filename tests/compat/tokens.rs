//! The messages for locks on directories. Feature level 6.

use crate::Fixtures;
use holdfast_types::InodeId;
use holdfast_wire::lock::{Lock, LockKind};
use holdfast_wire::metadata::Event;

#[test]
fn tokens_keep_their_encoding() {
    let mut fixtures = Fixtures::load("0.6.0-tokens");
    fixtures.check("event.token-wanted", &Event::TokenWanted(InodeId(2)));
    fixtures.check("lock.token", &Lock::token(Some(LockKind::Shared), false));
    fixtures.check("lock.demanded-token", &Lock::token(Some(LockKind::Exclusive), true));
    fixtures.finish();
}
