//! Starts logging, tracing, fault injection and the async runtime of a subcommand.

use anyhow::Result;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

#[cfg(feature = "faults")]
static FAULT_PLAN: std::sync::OnceLock<std::path::PathBuf> = std::sync::OnceLock::new();

/// Sets the file of faults that [`start`] injects.
#[cfg(feature = "faults")]
pub fn set_fault_plan(plan: std::path::PathBuf) {
    FAULT_PLAN.get_or_init(|| plan);
}

/// Initializes logging and tracing for `role` and returns a multi-threaded runtime.
pub fn start(role: Option<&str>) -> Result<tokio::runtime::Runtime> {
    holdfast_telemetry::init(role)?;
    build(role)
}

/// Like [`start`], but standard error gets only warnings and errors.
pub fn start_quietly(role: &str) -> Result<tokio::runtime::Runtime> {
    holdfast_telemetry::init_quietly()?;
    build(Some(role))
}

fn build(role: Option<&str>) -> Result<tokio::runtime::Runtime> {
    // Only these roles take part in a mount's requests.
    if let Some(role @ ("up" | "mount" | "metadata" | "storage")) = role {
        holdfast_telemetry::trace::start(role);
    }
    if role.is_some() {
        raise_descriptor_limit();
    }
    #[cfg(feature = "faults")]
    if let Some(plan) = FAULT_PLAN.get() {
        holdfast_faults::follow(plan.clone())?;
    }
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    if let Some(most) = workers_max(role, cores).filter(|_| std::env::var_os("TOKIO_WORKER_THREADS").is_none()) {
        builder.worker_threads(cores.min(most));
    }
    if role == Some("mount") {
        holdfast_client::shift_beats();
    }
    let runtime = builder.enable_all().build()?;
    if role.is_some() {
        runtime.spawn(holdfast_allocator::return_freed_pages());
    }
    Ok(runtime)
}

/// Raises the soft limit to the hard one. containerd 2 and login shells set 1,024, for the sake of programs that use
/// `select`. A server needs a descriptor for each connection, and a storage node for each file that awaits a sync.
fn raise_descriptor_limit() {
    let limit = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        tracing::warn!(%error, limit = limit.current, "cannot raise the limit on open files; raise it with `ulimit -n`");
    }
}

/// The limit on a role's worker threads, each of which has a stack and an allocator cache. Without a limit there is one
/// per core. Chosen by eye: a metadata server and a mount each run one state machine behind their connections.
fn workers_max(role: Option<&str>, cores: usize) -> Option<usize> {
    match role? {
        "mount" => Some(8),
        // Each message would wake a second worker, which on a small host only takes the core of a log thread.
        "metadata" => Some((cores / 2).clamp(1, 4)),
        "csi" | "docker-plugin" | "failover-controller" => Some(4),
        "host" => Some(1),
        _ => None,
    }
}
