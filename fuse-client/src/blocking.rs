//! Runs blocking work outside the async runtime.

use crate::error::Error;
use tokio::sync::oneshot;

/// Runs blocking work on its own thread. A task that hangs in the runtime's pool would prevent the process from
/// exiting.
pub(crate) async fn apart<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
    let (sender, done) = oneshot::channel();
    std::thread::Builder::new().name("mount".into()).spawn(move || drop(sender.send(work())))?;
    done.await.map_err(|_| Error::Panicked)
}
