//! The Unix socket that the engine connects to.
//!
//! * The socket file stays when the plugin ends. An engine that finds it retries for 30 s, so a restart of the plugin
//!   fails no container's start.
//! * A call runs to its end even if the engine disconnects. The handler is told, and decides what to do.
//!
//! `axum` does not fit: it has no limit on connections, and its handlers cannot close one without an answer, which
//! [`api::is_emptied_get`] needs.

use crate::api::{self, Answer, MEDIA_TYPE};
use crate::engine::Engine;
use crate::handlers::{Caller, Plugin};
use crate::volumes::Volumes;
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::task::JoinSet;

/// Concurrent connections; further ones wait. The engine keeps two idle and opens one for each call in flight. Chosen
/// by eye.
const CONNECTIONS_MAX: usize = 256;
/// Concurrent calls, including those whose caller has disconnected. Chosen by eye.
const CALLS_MAX: u32 = 256;
/// The largest request in bytes. A request holds only a name, an id and a few options.
const REQUEST_BYTES_MAX: usize = 1 << 20;
/// How long calls in flight may take at shutdown: a little less than systemd waits.
const FINISH_TIMEOUT: Duration = Duration::from_mins(1);

/// Serves until `stop` becomes true, then finishes the calls in flight.
pub async fn serve<V: Volumes>(listener: UnixListener, plugin: Arc<Plugin<V>>, mut stop: watch::Receiver<bool>) {
    let calls = Arc::new(Semaphore::new(CALLS_MAX as usize));
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        tokio::select! {
            () = told(&mut stop) => break,
            _ = connections.join_next(), if connections.len() >= CONNECTIONS_MAX => {}
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((stream, _)) => {
                    connections.spawn(connection(stream, Arc::clone(&plugin), Arc::clone(&calls), stop.clone()));
                }
                Err(error) => {
                    // For example out of descriptors: do not spin.
                    tracing::warn!(%error, "cannot accept the engine's connection");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            },
        }
    }
    drop(listener);
    let finished = async {
        while connections.join_next().await.is_some() {}
        // Also wait for the calls whose caller has disconnected.
        let _ = calls.acquire_many(CALLS_MAX).await;
    };
    if tokio::time::timeout(FINISH_TIMEOUT, finished).await.is_err() {
        tracing::warn!("stopping with calls in flight; the engine will retry them");
    }
}

/// Waits until `stop` is true or its sender is dropped.
async fn told(stop: &mut watch::Receiver<bool>) {
    // The result is not `Send`.
    drop(stop.wait_for(|stop| *stop).await);
}

async fn connection<V: Volumes>(
    stream: UnixStream,
    plugin: Arc<Plugin<V>>,
    calls: Arc<Semaphore>,
    mut stop: watch::Receiver<bool>,
) {
    // A peer in another process namespace has no id here.
    let pid = stream.peer_cred().ok().and_then(|peer| peer.pid()).filter(|pid| *pid > 0);
    let engine = pid.and_then(Engine::of).inspect(|engine| plugin.propagation().connected(*engine));
    let service = service_fn(move |request| call(Arc::clone(&plugin), Arc::clone(&calls), engine, request));
    let mut server = pin!(hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    let ended = tokio::select! {
        ended = &mut server => Some(ended),
        () = told(&mut stop) => None,
    };
    let ended = match ended {
        Some(ended) => ended,
        None => {
            server.as_mut().graceful_shutdown();
            server.await
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "connection of the engine ended");
    }
}

/// The caller of one HTTP request.
struct HttpCaller {
    sender: oneshot::Sender<Answer>,
    engine: Option<Engine>,
}

impl Caller for HttpCaller {
    fn has_gone(&self) -> bool {
        self.sender.is_closed()
    }

    fn engine(&self) -> Option<Engine> {
        self.engine
    }
}

async fn call<V: Volumes>(
    plugin: Arc<Plugin<V>>,
    calls: Arc<Semaphore>,
    engine: Option<Engine>,
    request: Request<Incoming>,
) -> std::io::Result<Response<Full<Bytes>>> {
    let (head, body) = request.into_parts();
    if head.method != Method::POST {
        return Ok(response(Answer::refusal(StatusCode::METHOD_NOT_ALLOWED, "POST only")));
    }
    let body = match Limited::new(body, REQUEST_BYTES_MAX).collect().await {
        Ok(body) => body.to_bytes(),
        Err(error) => {
            let reason = format!("the request could not be read (at most {REQUEST_BYTES_MAX} bytes): {error}");
            return Ok(response(Answer::refusal(StatusCode::BAD_REQUEST, &reason)));
        }
    };
    if api::is_emptied_get(head.uri.path(), &body) {
        return Err(std::io::Error::other("a Get without a body"));
    }
    let (sender, receiver) = oneshot::channel();
    // Spawned, because this future ends with the connection, and a mount must be finished or undone.
    tokio::spawn(async move {
        // The semaphore is never closed.
        let Ok(_permit) = calls.acquire_owned().await else { return };
        let caller = HttpCaller { sender, engine };
        let answer = api::answer(&plugin, head.uri.path(), &body, &caller).await;
        // The handler has already dealt with a disconnected caller.
        let _ = caller.sender.send(answer);
    });
    let failed = || Answer::refusal(StatusCode::INTERNAL_SERVER_ERROR, "the plugin failed; see its log");
    Ok(response(receiver.await.unwrap_or_else(|_| failed())))
}

fn response(answer: Answer) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from(answer.body.to_string())));
    *response.status_mut() = answer.status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(MEDIA_TYPE));
    response
}

#[cfg(test)]
mod tests;
