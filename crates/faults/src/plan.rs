//! The fault plan's format, and the thread that reloads it.

use holdfast_config::{Checked, ConfigError, Nonsense, Span, nonsense};
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// How often the plan file is polled. Chosen by eye: fast enough for tests, at negligible cost.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The faults to inject. An empty plan injects none.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", default)]
pub struct Plan {
    /// Seeds the choice of which operations fail.
    pub seed: u64,
    /// Disk faults.
    pub disk: DiskFaults,
    /// Faults of the clock that times leases and timeouts.
    pub clock: ClockFaults,
    /// Faults of incoming and outgoing connections.
    pub connection: ConnectionFaults,
    /// Bugs of a mount's client.
    pub client: ClientFaults,
}

/// Bugs of a mount's client.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", default)]
pub struct ClientFaults {
    /// The core panics in every lookup of this name.
    pub panic_on_lookup: Option<String>,
}

impl ClientFaults {
    /// Called in the step that looks `name` up.
    ///
    /// # Panics
    /// If the plan says so.
    pub fn look_up(&self, name: &[u8]) {
        assert!(
            self.panic_on_lookup.as_ref().is_none_or(|bad| bad.as_bytes() != name),
            "the fault plan asks for a panic"
        );
    }
}

/// Disk faults. Writes to the page cache are not delayed. With a read delay or read errors, every read misses the page
/// cache.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", default)]
pub struct DiskFaults {
    /// The affected disks, by their configured `id`. Empty means all disks. Metadata servers' disks have no id.
    pub ids: Vec<u32>,
    /// Added to each read.
    pub read_delay: Option<Span>,
    /// Added to each write that reaches the disk.
    pub write_delay: Option<Span>,
    /// Added to each sync.
    pub sync_delay: Option<Span>,
    /// Probability (0 to 1) that a read fails with `EIO`.
    pub read_error: f64,
    /// Probability (0 to 1) that a write fails with `EIO`.
    pub write_error: f64,
    /// Probability (0 to 1) that a sync fails with `EIO`.
    pub sync_error: f64,
}

/// Clock faults.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", default)]
pub struct ClockFaults {
    /// Seconds counted per real second.
    pub rate: f64,
}

impl Default for ClockFaults {
    fn default() -> Self {
        Self { rate: 1.0 }
    }
}

/// Connection faults.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", default)]
pub struct ConnectionFaults {
    /// Added to the arrival time of all incoming bytes.
    pub delay: Option<Span>,
    /// Probability (0 to 1) that a read from the socket resets the connection.
    pub drop: f64,
}

impl Plan {
    /// Reads and validates a plan file.
    ///
    /// # Errors
    /// [`ConfigError`], naming file, line, key and reason.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        holdfast_config::read(path)
    }
}

impl Checked for Plan {
    fn validate(&self) -> Result<(), Nonsense> {
        for (key, probability) in [
            ("read-error", self.disk.read_error),
            ("write-error", self.disk.write_error),
            ("sync-error", self.disk.sync_error),
            ("drop", self.connection.drop),
        ] {
            if !(0.0..=1.0).contains(&probability) {
                return nonsense(key, format!("{probability} is not a probability: use 0 (never) to 1 (always)"));
            }
        }
        if !(0.001..=1000.0).contains(&self.clock.rate) {
            return nonsense(
                "rate",
                format!("{} is out of range: use 0.001 to 1000 (1 is real time)", self.clock.rate),
            );
        }
        Ok(())
    }
}

/// Activates the plan in `path` and reloads it whenever the file changes. A later plan that is unreadable or invalid is
/// logged and ignored.
///
/// # Errors
/// [`ConfigError`] if the initial plan is unreadable or invalid. The file is then not watched.
///
/// # Panics
/// If the thread cannot be spawned.
pub fn follow(path: PathBuf) -> Result<(), ConfigError> {
    let plan = Plan::read(&path)?;
    let mut last = std::fs::read_to_string(&path).ok();
    tracing::warn!(?plan, "THIS PROCESS FAILS ON PURPOSE: a fault plan is in force");
    install(plan);
    let watch = move || {
        loop {
            std::thread::sleep(POLL_INTERVAL);
            let text = std::fs::read_to_string(&path).ok();
            if text == last {
                continue;
            }
            let plan = text.as_deref().map(|text| holdfast_config::parse::<Plan>(text, &path));
            match plan {
                Some(Ok(plan)) => {
                    tracing::warn!(?plan, "a new fault plan is in force");
                    install(plan);
                }
                Some(Err(error)) => tracing::error!(%error, "invalid fault plan; keeping the previous one"),
                None => tracing::error!(path = %path.display(), "cannot read the fault plan; keeping the previous one"),
            }
            last = text;
        }
    };
    std::thread::Builder::new().name("fault-plan".into()).spawn(watch).expect("a thread for the fault plan");
    Ok(())
}

static PLAN: RwLock<Option<Arc<Plan>>> = RwLock::new(None);

/// Returns the active plan. The default plan injects no faults.
pub fn current() -> Arc<Plan> {
    let plan = PLAN.read();
    plan.as_ref().map_or_else(Arc::default, Arc::clone)
}

/// Activates `plan` for the whole process.
pub fn install(plan: Plan) {
    crate::clock::change_rate(plan.clock.rate);
    *PLAN.write() = Some(Arc::new(plan));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Plan, String> {
        holdfast_config::parse(text, Path::new("plan.toml")).map_err(|error| error.to_string())
    }

    #[test]
    fn plan_parses_and_round_trips() {
        assert_eq!(parse(""), Ok(Plan::default()));
        let text = "seed = 7\n[disk]\nids = [1]\nread-delay = \"100 ms\"\nsync-error = 0.5\n[clock]\nrate = 0.5\n\
                    [connection]\ndelay = \"20 ms\"\ndrop = 0.01\n";
        let plan = parse(text).expect("a plan");
        assert_eq!((plan.seed, plan.disk.ids.as_slice(), plan.disk.sync_error), (7, &[1][..], 0.5));
        assert_eq!(plan.disk.read_delay, Some(Span(Duration::from_millis(100))));
        assert_eq!((plan.clock.rate, plan.connection.drop), (0.5, 0.01));
        assert_eq!(parse(&toml::to_string(&plan).expect("encodes")), Ok(plan));
    }

    #[test]
    fn invalid_plan_error_names_the_key() {
        for (text, said) in [
            ("dsk = 1", "plan.toml:1: unknown key \"dsk\"; did you mean \"disk\"?"),
            ("[disk]\nread-dely = \"1 ms\"", "plan.toml:2: unknown key \"read-dely\"; did you mean \"read-delay\"?"),
            ("[disk]\nread-error = 2.0", "plan.toml:2: read-error: 2 is not a probability"),
            ("[clock]\nrate = 0.0", "plan.toml:2: rate: 0 is out of range"),
        ] {
            let error = parse(text).expect_err(text);
            assert!(error.starts_with(said), "{error}");
        }
    }
}
