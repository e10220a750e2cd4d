//! Starts logging, tracing, fault injection and the async runtime of a subcommand.

use anyhow::Result;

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
    // Only these roles take part in a mount's requests.
    if let Some(role @ ("up" | "mount" | "metadata" | "storage")) = role {
        holdfast_telemetry::trace::start(role);
    }
    #[cfg(feature = "faults")]
    if let Some(plan) = FAULT_PLAN.get() {
        holdfast_faults::follow(plan.clone())?;
    }
    Ok(tokio::runtime::Builder::new_multi_thread().enable_all().build()?)
}
