//! Repeats a part of the check that may fail because a view changes, or a node restarts or is about to count as dead.

use std::time::Duration;

const ATTEMPTS: u32 = 10;
/// Pause between attempts.
const PAUSE: Duration = Duration::from_secs(1);

/// The first success of `attempt`, or its last error.
pub async fn retry<T, F>(attempt: impl Fn() -> F) -> Result<T, String>
where
    F: Future<Output = Result<T, String>>,
{
    for _ in 1..ATTEMPTS {
        if let Ok(done) = attempt().await {
            return Ok(done);
        }
        tokio::time::sleep(PAUSE).await;
    }
    attempt().await
}
