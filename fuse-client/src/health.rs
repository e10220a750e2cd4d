//! Answers a mount's health checks.

use crate::activity::{Recorder, Source};
use crate::callers::Callers;
use crate::echo::EchoMetrics;
use crate::refusals::Refusals;
use holdfast_client::{Client, MountOptions};
use holdfast_telemetry::http;
use holdfast_telemetry::metrics::Registry;
use parking_lot::Mutex;
use std::sync::Arc;

/// A mount's state for health checks.
pub(crate) struct MountHealth {
    /// Also what `holdfast top` reads.
    pub activity: Arc<Source>,
    pub refusals: Refusals,
    pub echoes: EchoMetrics,
    client: Mutex<Option<Client>>,
    /// Why the session is over, and where lost writes are quarantined.
    over: Mutex<Option<String>>,
}

impl MountHealth {
    pub fn new(options: &MountOptions, registry: &mut Registry) -> Self {
        Callers::host().register(registry);
        let activity = Source {
            volume: options.config.volume.clone(),
            recorder: Arc::new(Recorder::new(options.traces.clone())),
            metrics: options.metrics.clone(),
            waits: options.waits.subscribe(),
            disk_cache: options.disk_cache.clone(),
        };
        let refusals = Refusals::register(registry, activity.recorder.clone());
        let echoes = EchoMetrics::register(registry);
        Self { activity: Arc::new(activity), refusals, echoes, client: Mutex::default(), over: Mutex::default() }
    }

    pub(crate) fn serves(&self, client: Client) {
        *self.client.lock() = Some(client);
    }

    pub(crate) fn is_over(&self, why: String) {
        *self.over.lock() = Some(why);
    }

    /// Drops the reference to the client, which must not outlive the mount.
    pub(crate) fn ends(&self) {
        self.client.lock().take();
    }
}

impl http::Health for MountHealth {
    fn alive(&self) -> Result<(), String> {
        Ok(())
    }

    fn ready(&self) -> Result<(), String> {
        if let Some(why) = &*self.over.lock() {
            return Err(format!("the session is over ({why}); mount again"));
        }
        if let Some(wait) = self.activity.waits.borrow().first() {
            return Err(format!("waiting for {}", wait.what));
        }
        match &*self.client.lock() {
            None => Err("attaching to the volume: is the cluster up?".into()),
            Some(client) if !client.is_attached() => Err("the session is over; mount again".into()),
            Some(_) => Ok(()),
        }
    }
}
