//! What the controller's loops share: the API client, and the detector and the election with the real clock.

use crate::detector::{Detector, NodeVerdict};
use crate::election::Election;
use holdfast_telemetry::http::Health;
use kube::Client;
use parking_lot::Mutex;
use std::time::Instant;

/// The state of one replica.
pub(crate) struct Shared {
    client: Client,
    driver: String,
    pub(crate) detector: Mutex<Detector>,
    pub(crate) election: Mutex<Election>,
}

impl Shared {
    pub(crate) fn new(client: Client, driver: String) -> Self {
        Self { client, driver, detector: Mutex::default(), election: Mutex::default() }
    }

    pub(crate) fn client(&self) -> Client {
        self.client.clone()
    }

    /// The name of the CSI driver.
    pub(crate) fn driver(&self) -> &str {
        &self.driver
    }

    pub(crate) fn verdict(&self, node: &str) -> NodeVerdict {
        self.detector.lock().verdict(Instant::now(), node)
    }

    pub(crate) fn leads(&self) -> bool {
        self.election.lock().leads(Instant::now())
    }
}

impl Health for Shared {
    fn alive(&self) -> Result<(), String> {
        Ok(())
    }

    fn ready(&self) -> Result<(), String> {
        self.detector.lock().blind_to(Instant::now()).map_or(Ok(()), |source| Err(format!("{source} does not answer")))
    }
}
