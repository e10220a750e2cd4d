//! The socket on which gated mounts ask whether a request may be served (see [`holdfast_mounts::gate`]).

use crate::handlers::Plugin;
use crate::volumes::Volumes;
use holdfast_mounts::gate::Question;
use rustix::io::Errno;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};

/// The longest question in bytes. A question has three numbers or words, and a volume's name.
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

/// Answers one question. If there is no verdict yet, closes the connection instead, and the mount asks again.
async fn answer<V: Volumes>(mut stream: UnixStream, plugin: Arc<Plugin<V>>) -> Option<()> {
    let mut line = String::new();
    BufReader::new((&mut stream).take(QUESTION_BYTES_MAX)).read_line(&mut line).await.ok()?;
    let question = Question::parse(&line)?;
    let thread = question.thread;
    let verdict = plugin.admit(question, || is_abandoned(&stream, thread)).await?;
    stream.write_all(verdict.line().as_bytes()).await.ok()
}

/// Whether the mount has closed the connection, or the calling thread has ended.
fn is_abandoned(stream: &UnixStream, thread: u32) -> bool {
    // Asks the kernel, because the runtime may not have noticed the close yet. A mount sends nothing after its question.
    let is_closed = rustix::io::read(stream, &mut [0_u8]) != Err(Errno::AGAIN);
    // A plugin that cannot see the mount's process cannot see its callers either.
    let sees_mount = stream.peer_cred().is_ok_and(|peer| peer.pid().is_some_and(|pid| pid != 0));
    is_closed || (sees_mount && thread != 0 && !Path::new(&format!("/proc/{thread}")).exists())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::Catalog;
    use crate::metrics::Metrics;
    use crate::requests::Requests;
    use crate::volumes::memory::Memory;
    use holdfast_telemetry::metrics::Registry;

    #[tokio::test]
    async fn only_a_request_that_still_waits_takes_the_volume_over() {
        const ENDED: u32 = u32::MAX - 7;
        for (case, thread, is_closed, takes_over) in [
            ("the mount has given up", std::process::id(), true, false),
            ("the caller has ended", ENDED, false, false),
            ("the caller waits", std::process::id(), false, true),
            ("the mount cannot see the caller", 0, false, true),
        ] {
            let folder = tempfile::tempdir().expect("a folder");
            let memory = Memory::new();
            memory.state.lock().held_elsewhere.insert("db".into());
            let requests = Requests::open(folder.path()).expect("opens");
            let catalog = Catalog::open(folder.path());
            let metrics = Metrics::register(&mut Registry::default());
            let plugin = Arc::new(Plugin::new(memory.clone(), requests, catalog, Duration::ZERO, metrics));
            let (mut mount, stream) = UnixStream::pair().expect("connected");
            let question = Question { name: "db".into(), generation: 1, thread, changes: true };
            mount.write_all(question.line().as_bytes()).await.expect("sent");
            let _open = (!is_closed).then_some(mount);
            answer(stream, plugin).await;
            assert_eq!(memory.state.lock().held_elsewhere.is_empty(), takes_over, "{case}");
        }
    }
}
