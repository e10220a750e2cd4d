//! The whole state of a mount, which the routing hands out in parts.

use super::context::{Context, FileData, PendingWrites, Sharing};
use crate::config::Config;
use crate::file::GrowthWatch;
use crate::namespace::{SmallFiles, Walk};
use crate::throttle::Throttle;
use holdfast_types::Instant;

pub(crate) struct Mount {
    pub cx: Context,
    pub data: FileData,
    pub writes: PendingWrites,
    pub sharing: Sharing,
    pub walk: Walk,
    pub small_files: SmallFiles,
    pub growth: GrowthWatch,
    pub throttle: Throttle,
}

impl Mount {
    pub fn new(config: Config, now: Instant, seed: u64) -> Self {
        Self {
            data: FileData::new(&config),
            writes: PendingWrites::new(&config),
            sharing: Sharing::new(&config),
            walk: Walk::default(),
            small_files: SmallFiles::new(config.read_cache_bytes),
            growth: GrowthWatch::default(),
            throttle: Throttle::default(),
            cx: Context::new(config, now, seed),
        }
    }

    /// Starts afresh after a session, with the same calls, unreported losses and counters. Returns the old state.
    pub fn reset(&mut self) -> Self {
        let config = Config { servers: self.cx.metadata.cluster.servers().to_vec(), ..self.cx.config.clone() };
        let mut old = std::mem::replace(self, Self::new(config, self.cx.now(), 0));
        std::mem::swap(&mut self.cx.sink, &mut old.cx.sink);
        std::mem::swap(&mut self.cx.notes, &mut old.cx.notes);
        std::mem::swap(&mut self.writes.losses, &mut old.writes.losses);
        std::mem::swap(&mut self.writes.late_releases, &mut old.writes.late_releases);
        std::mem::swap(&mut self.sharing.guards, &mut old.sharing.guards);
        self.sharing.guards.on_session_ended();
        self.sharing.feed = old.sharing.feed.after_session();
        self.throttle = old.throttle.after_session();
        self.cx.sink.end_session();
        old
    }
}
