//! The actions that this console has started, with their progress and their outcomes. They are kept only in memory.
//!
//! An action runs in a task of its own, so it goes on when its page is closed. A running one is never forgotten.

use anyhow::{Result, ensure};
use holdfast_admin::clock::{date, now};
use holdfast_args::terminal::error::format_chain;
use holdfast_backup::{Control, Progress};
use parking_lot::Mutex;
use serde::Serialize;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// Chosen by eye. It bounds the memory that backups and restores take.
const RUNNING_MAX: usize = 8;
/// Every page polls the whole list.
const KEPT_MAX: usize = 50;
const _: () = assert!(RUNNING_MAX < KEPT_MAX, "a full list has an action that has ended");
/// How long a request waits for the outcome. The page then follows the list.
const PATIENCE: Duration = Duration::from_secs(1);
/// How long cancelled actions may clean up.
const CLEANUP: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    Running,
    Done,
    Salvaged,
    Partial,
    Failed,
}

/// The result of an action that has not failed, in words.
pub enum Outcome {
    Done(String),
    /// A restore has made its volume, but some files have holes.
    Salvaged(String),
    /// A backup is stored, but lacks what is damaged in the volume.
    Partial(String),
}

/// What an action is about.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Subject {
    /// What it is, for the list of actions. Two actions with the same title do not run at once.
    pub title: String,
    /// The volume on whose page it is listed.
    pub volume: Option<String>,
    /// The volume that a restore creates.
    pub restores: Option<String>,
}

/// One action, as the page sees it.
#[derive(Clone, Debug, Serialize)]
pub struct Job {
    id: u64,
    kind: &'static str,
    #[serde(flatten)]
    subject: Subject,
    started_at: String,
    pub state: State,
    /// The bytes that are done, and the estimated total.
    progress: Option<(u64, u64)>,
    /// The result or the error.
    message: Option<String>,
}

/// The list. Clones share it.
#[derive(Clone, Default)]
pub struct Jobs {
    /// Oldest first.
    list: Arc<Mutex<Vec<Arc<Mutex<Job>>>>>,
    /// Each running action holds a receiver.
    cancel: watch::Sender<bool>,
    ended: Arc<AtomicU64>,
}

impl Jobs {
    /// Starts `work`, and returns its state once it has ended or `PATIENCE` has passed.
    pub async fn run<F>(&self, kind: &'static str, subject: Subject, work: impl FnOnce(Control) -> F) -> Result<Job>
    where
        F: Future<Output = Result<Outcome>> + Send + 'static,
    {
        let job = self.add(kind, subject)?;
        let reported = Arc::clone(&job);
        let progress = Arc::new(move |at: Progress| reported.lock().progress = Some((at.done, at.total)));
        let running = self.cancel.subscribe();
        let work = tokio::spawn(work(Control { progress: Some(progress), cancel: Some(running.clone()) }));
        let ended = Arc::clone(&job);
        let count = Arc::clone(&self.ended);
        let recorded = tokio::spawn(async move {
            let outcome = work.await.unwrap_or_else(|panic| Err(panic.into()));
            let mut job = ended.lock();
            (job.state, job.message) = match outcome {
                Ok(Outcome::Done(text)) => (State::Done, Some(text)),
                Ok(Outcome::Salvaged(text)) => (State::Salvaged, Some(text)),
                Ok(Outcome::Partial(text)) => (State::Partial, Some(text)),
                Err(error) => (State::Failed, Some(format_chain(&error))),
            };
            count.fetch_add(1, Ordering::Relaxed);
            drop(running);
        });
        // Either way the job says how far it is.
        let _ = tokio::time::timeout(PATIENCE, recorded).await;
        Ok(job.lock().clone())
    }

    fn add(&self, kind: &'static str, subject: Subject) -> Result<Arc<Mutex<Job>>> {
        let mut list = self.list.lock();
        let is_running = |job: &Arc<Mutex<Job>>| job.lock().state == State::Running;
        let running: Vec<String> =
            list.iter().filter(|job| is_running(job)).map(|job| job.lock().subject.title.clone()).collect();
        ensure!(!running.contains(&subject.title), "the same action is still running; wait for its outcome");
        ensure!(running.len() < RUNNING_MAX, "{RUNNING_MAX} actions are running; wait until one has ended");
        let id = list.last().map_or(1, |last| last.lock().id + 1);
        if list.len() == KEPT_MAX {
            let oldest = list.iter().position(|job| !is_running(job)).expect("fewer are running than are kept");
            list.remove(oldest);
        }
        let started_at = date(now());
        let job = Job { id, kind, subject, started_at, state: State::Running, progress: None, message: None };
        let job = Arc::new(Mutex::new(job));
        list.push(Arc::clone(&job));
        Ok(job)
    }

    /// The running and the latest actions, oldest first.
    pub fn list(&self) -> Vec<Job> {
        self.list.lock().iter().map(|job| job.lock().clone()).collect()
    }

    /// How many actions have ended so far.
    pub fn ended(&self) -> u64 {
        self.ended.load(Ordering::Relaxed)
    }

    /// Cancels the running actions, and waits for a bounded time until they have ended.
    pub async fn stop(&self) {
        for job in self.list().iter().filter(|job| job.state == State::Running) {
            tracing::warn!(action = ?job.subject.title, "the console stops before this action has ended");
        }
        self.cancel.send_replace(true);
        // A later backup or restore removes what an interrupted one leaves.
        let _ = tokio::time::timeout(CLEANUP, self.cancel.closed()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn until_cancelled(control: Control) -> Result<Outcome> {
        control.cancel.expect("it can be cancelled").wait_for(|is_cancelled| *is_cancelled).await?;
        anyhow::bail!("cancelled")
    }

    #[tokio::test]
    async fn a_running_action_is_kept_until_it_ends_and_is_not_started_twice() {
        let jobs = Jobs::default();
        let titled = |title: &str| Subject { title: title.into(), ..Subject::default() };
        assert_eq!(jobs.run("a", titled("long"), until_cancelled).await.expect("started").state, State::Running);
        assert!(jobs.run("a", titled("long"), until_cancelled).await.is_err());
        for number in 0..2 * KEPT_MAX {
            jobs.run("a", titled(&number.to_string()), |_| async { Ok(Outcome::Done("done".into())) })
                .await
                .expect("started");
        }
        let list = jobs.list();
        assert_eq!((list.len(), list[0].id, list[0].state), (KEPT_MAX, 1, State::Running));
        jobs.stop().await;
        let first = jobs.list().swap_remove(0);
        assert_eq!((first.state, first.message), (State::Failed, Some("cancelled".into())));
    }
}
