//! The socket on which gated mounts ask whether a request may be served (see [`holdfast_mounts::gate`]).

use crate::handlers::Plugin;
use crate::volumes::Volumes;
use holdfast_mounts::gate::Question;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};

/// Longest question: three numbers or words, and a volume's name.
const QUESTION_BYTES_MAX: u64 = 1024;

/// Answers questions for ever. Each mount asks at most one per serving thread at a time.
pub(crate) async fn serve<V: Volumes>(listener: UnixListener, plugin: Arc<Plugin<V>>) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => drop(tokio::spawn(answer(stream, Arc::clone(&plugin)))),
            Err(error) => {
                tracing::warn!(%error, "connection of a mount not accepted");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

/// Closes the connection without an answer if there is none yet; the mount then asks again.
async fn answer<V: Volumes>(mut stream: UnixStream, plugin: Arc<Plugin<V>>) -> Option<()> {
    let mut line = String::new();
    BufReader::new((&mut stream).take(QUESTION_BYTES_MAX)).read_line(&mut line).await.ok()?;
    let verdict = plugin.admit(Question::parse(&line)?).await?;
    stream.write_all(verdict.line().as_bytes()).await.ok()
}
