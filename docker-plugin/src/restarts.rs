//! Starts the containers that the engine gave up during an outage.
//!
//! The engine waits two minutes for a Mount and never repeats a failed start, whatever the container's restart policy
//! says. After a power cut the cluster often needs longer than that.
//!
//! A container is started only if all of this holds:
//! * Its last start failed on a Mount that this process refused because of an outage: its recorded error has that
//!   request's mark.
//! * It has a restart policy.
//! * No other host holds one of its single-writer volumes. The application has then moved, and a start here would fence
//!   it.

use crate::engine::Engine;
use crate::engine_api::{Container, EngineApi};
use crate::volumes::{Cause, Failure, Volumes};
use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Refused Mounts that are remembered; beyond that the oldest are dropped. More than a host has containers.
const REFUSED_MAX: usize = 4096;

/// The Mounts that were refused because of an outage.
#[derive(Debug, Default)]
pub(crate) struct Restarts(Mutex<VecDeque<Refused>>);

#[derive(Debug)]
struct Refused {
    engine: Engine,
    volume: String,
    mark: String,
}

impl Restarts {
    /// Records a refused Mount. Returns the mark that its error must contain.
    pub fn refused(&self, engine: Engine, volume: &str, id: &str) -> String {
        let (mut queue, mark) = (self.queue(), format!("(request {id:.12})"));
        if queue.len() >= REFUSED_MAX {
            queue.pop_front();
        }
        queue.push_back(Refused { engine, volume: volume.to_owned(), mark: mark.clone() });
        mark
    }

    /// Handles each refused Mount once, and keeps it if the cluster or the engine does not answer. A start that fails
    /// on another outage is recorded anew by its Mount.
    pub async fn resume(&self, volumes: &impl Volumes) {
        let count = self.queue().len();
        for _ in 0..count {
            let Some(refused) = self.queue().pop_front() else { return };
            // A new engine restarts its containers itself.
            if refused.engine.is_alive()
                && let Err(error) = refused.resume(volumes).await
            {
                tracing::debug!(volume = refused.volume, error, "cannot restart the container yet");
                self.queue().push_back(refused);
            }
        }
    }

    fn queue(&self) -> MutexGuard<'_, VecDeque<Refused>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Refused {
    async fn resume(&self, volumes: &impl Volumes) -> Result<(), Failure> {
        let volume = &self.volume;
        // Fails for as long as the outage lasts.
        is_held_elsewhere(volumes, volume).await?;
        let Some(api) = EngineApi::of(self.engine) else {
            tracing::warn!(volume, "cannot find the engine's API socket; start the containers of this volume by hand");
            return Ok(());
        };
        let mut containers = api.containers_with(volume).await?;
        containers.retain(|container| !container.state.running && container.state.error.contains(&self.mark));
        for failed in &containers {
            let container = failed.name.trim_start_matches('/');
            if matches!(failed.host_config.restart_policy.name.as_str(), "" | "no") {
                tracing::info!(volume, container, "the container stays down: it has no restart policy");
            } else if self.has_moved(failed, volumes).await? {
                tracing::warn!(volume, container, "the container stays down: another host has taken its volume over");
            } else if let Err(error) = api.start(&failed.id).await? {
                tracing::warn!(volume, container, error, "cannot start the container after the outage");
            } else {
                tracing::info!(volume, container, "container started after the outage");
            }
        }
        Ok(())
    }

    async fn has_moved(&self, container: &Container, volumes: &impl Volumes) -> Result<bool, Failure> {
        let driver = container.mounts.iter().find(|mount| mount.name == self.volume).map(|mount| &mount.driver);
        for mount in &container.mounts {
            if Some(&mount.driver) == driver && is_held_elsewhere(volumes, &mount.name).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// A volume that the cluster refuses has no holder; the container's start will report the refusal.
async fn is_held_elsewhere(volumes: &impl Volumes, name: &str) -> Result<bool, Failure> {
    match volumes.is_held_elsewhere(name).await {
        Err(error) if Cause::of(&error) == Cause::Refused => Ok(false),
        answer => answer,
    }
}
