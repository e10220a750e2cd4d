//! Answers a mount's health checks.

use crate::activity::{Recorder, Source};
use crate::sync::lock;
use holdfast_client::{Client, MountOptions};
use holdfast_telemetry::http;
use std::sync::{Arc, Mutex};

/// A mount's state for health checks.
pub(crate) struct MountHealth {
    /// Also what `holdfast top` reads.
    pub activity: Arc<Source>,
    client: Mutex<Option<Client>>,
    /// Why the session is over, and where lost writes are quarantined.
    over: Mutex<Option<String>>,
}

impl MountHealth {
    pub fn new(options: &MountOptions) -> Self {
        let activity = Source {
            volume: options.volume.clone(),
            recorder: Arc::new(Recorder::new(options.traces.clone())),
            metrics: options.metrics.clone(),
            waits: options.waits.subscribe(),
        };
        Self { activity: Arc::new(activity), client: Mutex::default(), over: Mutex::default() }
    }

    pub(crate) fn serves(&self, client: Client) {
        *lock(&self.client) = Some(client);
    }

    pub(crate) fn is_over(&self, why: String) {
        *lock(&self.over) = Some(why);
    }

    /// Drops the reference to the client, which must not outlive the mount.
    pub(crate) fn ends(&self) {
        lock(&self.client).take();
    }
}

impl http::Health for MountHealth {
    fn alive(&self) -> Result<(), String> {
        Ok(())
    }

    fn ready(&self) -> Result<(), String> {
        if let Some(why) = &*lock(&self.over) {
            return Err(format!("the session is over ({why}); mount again"));
        }
        if let Some(wait) = self.activity.waits.borrow().first() {
            return Err(format!("waiting for {}", wait.what));
        }
        match &*lock(&self.client) {
            None => Err("attaching to the volume: is the cluster up?".into()),
            Some(client) if !client.is_attached() => Err("the session is over; mount again".into()),
            Some(_) => Ok(()),
        }
    }
}
