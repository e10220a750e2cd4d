//! Turns SIGINT and SIGTERM into a shutdown flag that tasks watch.

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

/// Returns a flag that becomes true at the first SIGINT or SIGTERM. Call it within a runtime, before starting anything
/// that must stop cleanly.
///
/// # Errors
/// If a signal handler cannot be installed.
pub fn shutdown() -> std::io::Result<(watch::Sender<bool>, watch::Receiver<bool>)> {
    let (sender, receiver) = watch::channel(false);
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let stop = sender.clone();
    tokio::spawn(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
        tracing::info!("stopping");
        stop.send_replace(true);
    });
    Ok((sender, receiver))
}
