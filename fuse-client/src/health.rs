//! Answers a mount's health checks.

use crate::sync::lock;
use holdfast_client::Client;
use holdfast_telemetry::http;
use std::sync::Mutex;

/// A mount's state for health checks.
#[derive(Default)]
pub(crate) struct MountHealth {
    client: Mutex<Option<Client>>,
    /// Why the session is over, and where lost writes are quarantined.
    over: Mutex<Option<String>>,
}

impl MountHealth {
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
        match &*lock(&self.client) {
            None => Err("attaching to the volume: is the cluster up?".into()),
            Some(client) if !client.is_attached() => Err("the session is over; mount again".into()),
            Some(_) => Ok(()),
        }
    }
}
