//! Makes the test process an engine whose API gives fixed answers.

use crate::engine::Engine;
use parking_lot::Mutex;
use serde_json::Value;
use std::sync::Arc;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixListener;
use tokio::task::JoinHandle;

/// A process can be only one engine at a time.
static ONE_AT_A_TIME: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// Runs `test` while the API serves `answers` by path. The test gets the engine, and the paths requested so far.
pub(crate) async fn with_engine(answers: Value, test: impl AsyncFnOnce(Engine, &Mutex<Vec<String>>)) {
    let _guard = ONE_AT_A_TIME.lock().await;
    let folder = tempfile::tempdir().expect("a folder");
    let paths = Arc::default();
    let server = serve(&folder, answers, Arc::clone(&paths));
    test(Engine::of(std::process::id().cast_signed()).expect("this process"), &paths).await;
    server.abort();
    assert!(server.await.is_err_and(|error| error.is_cancelled()));
}

fn serve(folder: &TempDir, answers: Value, paths: Arc<Mutex<Vec<String>>>) -> JoinHandle<()> {
    let listener = UnixListener::bind(folder.path().join("docker.sock")).expect("listens");
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let mut stream = BufReader::new(stream);
            let mut head = String::new();
            while stream.read_line(&mut head).await.expect("a line") > "\r\n".len() {}
            let path = head.split(' ').nth(1).expect("a path");
            paths.lock().push(path.to_owned());
            let body = answers[path].to_string();
            let answer = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
            stream.write_all(answer.as_bytes()).await.expect("answered");
        }
    })
}
