//! Starts the containers that the engine gave up on during an outage.
//!
//! The engine waits two minutes for a Mount and never repeats a failed start, whatever the container's restart policy
//! says. After a power cut the cluster often needs longer than that.
//!
//! A container is started only if all of this holds:
//! * Its last start failed on a Mount that this process refused because of an outage: its recorded error has that
//!   request's mark.
//! * It has a restart policy.
//! * No other live host holds one of its single-writer volumes. The application has then moved, and a start here would
//!   fence it.

use crate::engine::Engine;
use crate::engine_api::{Container, EngineApi};
use crate::volumes::{Cause, Failure, Volumes};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::time::Duration;

/// The pause between attempts to start the containers that failed during an outage.
pub(crate) const RESTART_PAUSE: Duration = Duration::from_secs(1);
/// A restart is dropped once more than this many attempts in a row have found a live holder. After the cluster returns,
/// a dead holder looks alive until its session times out, which takes a third as long as these attempts.
const HELD_ATTEMPTS_MAX: u32 = 30;
/// The most refused Mounts that are remembered; beyond that the oldest are dropped. A host has fewer containers.
const REFUSED_MAX: usize = 4096;

/// The Mounts that were refused because of an outage.
#[derive(Debug, Default)]
pub(crate) struct Restarts(Mutex<VecDeque<Refused>>);

#[derive(Debug)]
struct Refused {
    engine: Engine,
    volume: String,
    mark: String,
    /// Attempts in a row that found a live holder on another host.
    held_attempts: u32,
}

impl Restarts {
    /// Records a refused Mount. Returns the mark that its error must contain.
    pub fn refused(&self, engine: Engine, volume: &str, id: &str) -> String {
        let mut queue = self.0.lock();
        let mark = format!("(request {id:.12})");
        if queue.len() >= REFUSED_MAX {
            queue.pop_front();
        }
        queue.push_back(Refused { engine, volume: volume.to_owned(), mark: mark.clone(), held_attempts: 0 });
        mark
    }

    /// Tries once to restart the container of each refused Mount. The Mount stays queued if the cluster or the engine
    /// does not answer, or if the holder may be dead. If the start fails because of another outage, its Mount is
    /// recorded anew.
    pub async fn resume(&self, volumes: &impl Volumes) {
        let count = self.0.lock().len();
        for _ in 0..count {
            let Some(refused) = self.0.lock().pop_front() else { return };
            // A new engine restarts its containers itself.
            if !refused.engine.is_alive() {
                continue;
            }
            let held_attempts = match refused.resume(volumes).await {
                Ok(Attempt::Settled) => continue,
                Ok(Attempt::Held) => refused.held_attempts + 1,
                Err(error) => {
                    tracing::debug!(volume = refused.volume, error, "cannot restart the container yet");
                    0
                }
            };
            self.0.lock().push_back(Refused { held_attempts, ..refused });
        }
    }
}

/// The result of an attempt to restart a container.
enum Attempt {
    /// It runs, or stays down for good.
    Settled,
    /// Another host holds one of its volumes, and may yet turn out to be dead.
    Held,
}

impl Refused {
    async fn resume(&self, volumes: &impl Volumes) -> Result<Attempt, Failure> {
        let volume = &self.volume;
        // Fails for as long as the outage lasts.
        is_held_elsewhere(volumes, volume).await?;
        let Some(api) = EngineApi::of(self.engine) else {
            tracing::warn!(volume, "cannot find the engine's API socket; start the containers of this volume by hand");
            return Ok(Attempt::Settled);
        };
        let mut containers = api.containers_with(volume).await?;
        containers.retain(|container| !container.state.running && container.state.error.contains(&self.mark));
        for failed in &containers {
            let container = failed.name.trim_start_matches('/');
            if matches!(failed.host_config.restart_policy.name.as_str(), "" | "no") {
                tracing::info!(volume, container, "the container stays down: it has no restart policy");
            } else if self.has_moved(failed, volumes).await? {
                if self.held_attempts == 0 {
                    tracing::info!(volume, container, "the container waits: another host has taken its volume over");
                }
                if self.held_attempts < HELD_ATTEMPTS_MAX {
                    return Ok(Attempt::Held);
                }
                tracing::warn!(volume, container, "the container stays down: the host that holds its volume is alive");
            } else if let Err(error) = api.start(&failed.id).await? {
                tracing::warn!(volume, container, error, "cannot start the container after the outage");
            } else {
                tracing::info!(volume, container, "container started after the outage");
            }
        }
        Ok(Attempt::Settled)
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

/// Counts a volume that the cluster refuses as not held. The container's start then reports the refusal.
async fn is_held_elsewhere(volumes: &impl Volumes, name: &str) -> Result<bool, Failure> {
    match volumes.is_held_elsewhere(name).await {
        Err(error) if Cause::of(&error) == Cause::Refused => Ok(false),
        answer => answer,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine_api::fake::with_engine;
    use crate::volumes::memory::Memory;
    use serde_json::json;

    #[tokio::test]
    async fn a_restart_outwaits_a_dead_holder_and_is_dropped_for_a_live_one() {
        let container = json!({
            "Id": "c", "Name": "/app", "State": { "Running": false, "Error": "unavailable (request one)" },
            "HostConfig": { "RestartPolicy": { "Name": "always" } }, "Mounts": [{ "Name": "db", "Driver": "holdfast" }],
        });
        let answers = json!({ "/containers/json?all=1": [container], "/containers/c/json": container });
        let most = HELD_ATTEMPTS_MAX;
        // Each number in `runs` is a series of attempts that find a live holder. An outage follows each series.
        for (runs, starts) in [(vec![most], 1), (vec![most, most], 1), (vec![most + 1], 0)] {
            with_engine(answers.clone(), async |engine, paths| {
                let restarts = Restarts::default();
                let memory = Memory::new();
                restarts.refused(engine, "db", "one");
                memory.state.lock().held_elsewhere.insert("db".into());
                for run in &runs {
                    for attempt in 0..=*run {
                        memory.state.lock().is_down = attempt == *run;
                        restarts.resume(&memory).await;
                    }
                }
                let started = || paths.lock().iter().filter(|path| path.ends_with("/start")).count();
                assert_eq!(started(), 0, "{runs:?}");
                memory.state.lock().is_down = false;
                memory.state.lock().held_elsewhere.clear();
                restarts.resume(&memory).await;
                assert_eq!((started(), restarts.0.lock().len()), (starts, 0), "{runs:?}");
            })
            .await;
        }
    }
}
