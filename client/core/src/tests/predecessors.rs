//! A new mount asks to end the sessions that dead mounts on its host have left.

use super::fake::Service;
use super::world::{World, config};
use crate::Config;
use holdfast_types::SessionId;
use holdfast_wire::predecessor::{Evidence, Predecessor};
use std::time::Duration;

#[test]
fn each_predecessor_is_named_once() {
    let predecessors = [1, 2].map(|id| Predecessor { session: SessionId(id), pid: 9, evidence: Evidence::Inherited });
    let service = Service::new();
    let mut world = World::with(1, Config { predecessors: predecessors.into(), ..config() }, service);
    world.mount();
    world.run_for(Duration::from_secs(1));
    assert_eq!(world.service.of_level_5, vec!["end_predecessor"; 2]);
    assert_eq!(world.core.state().cx.config.predecessors, [], "a resume keeps the configuration");
}
