//! Resolves host names for every connection of the process.
//!
//! While the first name server is down, glibc waits 5 s at each lookup before it asks the second. That is longer than a
//! connection attempt may take, so a lookup outlives its caller, and the next attempt uses its answer.
//!
//! Invariants:
//! * Each name has at most one lookup in flight. The table has one entry for each server name that was ever dialled.
//! * An earlier answer is used only if the current lookup is slow. The handshake proves a server's identity, so an
//!   outdated address costs only time.

use crate::stream::Address;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::sync::watch;

/// How long glibc takes by default to reach the last of its three name servers, and to wait for that one.
pub const LOOKUP_MAX: Duration = Duration::from_secs(15);
/// How long a caller waits for a lookup if there is an earlier answer. A working name server needs much less.
const REFRESH_MAX: Duration = Duration::from_millis(200);

static SYSTEM: LazyLock<Resolver> = LazyLock::new(|| Resolver::new(|host| Ok((host, 0).to_socket_addrs()?.collect())));

type Lookup = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

struct Resolver {
    lookup: Arc<Lookup>,
    hosts: Mutex<BTreeMap<String, watch::Sender<Host>>>,
}

#[derive(Default)]
struct Host {
    is_in_flight: bool,
    answer: Option<io::Result<Vec<SocketAddr>>>,
}

impl Resolver {
    fn new(lookup: impl Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static) -> Self {
        Self { lookup: Arc::new(lookup), hosts: Mutex::default() }
    }

    async fn find(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        let mut host = self.refresh(name);
        let patience = if host.borrow().answer.is_some() { REFRESH_MAX } else { LOOKUP_MAX };
        let _ = tokio::time::timeout(patience, host.wait_for(|host| !host.is_in_flight)).await;
        match &host.borrow().answer {
            Some(Ok(found)) => Ok(found.clone()),
            Some(Err(error)) => Err(io::Error::new(error.kind(), error.to_string())),
            None => Err(no_answer()),
        }
    }

    /// Looks up, at the same time, those of `names` for which no lookup has ended yet.
    async fn look_up(&self, names: &[&str]) {
        let is_known = |name: &str| self.hosts.lock().get(name).is_some_and(|host| host.borrow().answer.is_some());
        let unknown: Vec<_> = names.iter().filter(|name| !is_known(name)).map(|name| self.refresh(name)).collect();
        let deadline = tokio::time::Instant::now() + LOOKUP_MAX;
        for mut host in unknown {
            // The connection attempt reports a failure.
            let _ = tokio::time::timeout_at(deadline, host.wait_for(|host| host.answer.is_some())).await;
        }
    }

    /// Starts a lookup unless one is in flight.
    fn refresh(&self, name: &str) -> watch::Receiver<Host> {
        let host = self.hosts.lock().entry(name.to_owned()).or_default().clone();
        if host.send_if_modified(|host| !std::mem::replace(&mut host.is_in_flight, true)) {
            let finished = |answer| Host { is_in_flight: false, answer: Some(answer) };
            let (lookup, name, sender) = (Arc::clone(&self.lookup), name.to_owned(), host.clone());
            // The runtime would wait for one of its own threads when a command ends.
            let thread = std::thread::Builder::new().name("resolver".into());
            if let Err(error) = thread.spawn(move || sender.send_replace(finished(lookup(&name)))) {
                host.send_replace(finished(Err(error)));
            }
        }
        host.subscribe()
    }
}

pub(crate) fn no_answer() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "the name server does not answer")
}

/// The socket addresses that `address` stands for. The caller may give up at any time.
pub(crate) async fn find(address: &Address) -> io::Result<Vec<SocketAddr>> {
    if let Ok(numeric) = address.as_str().parse() {
        return Ok(vec![numeric]);
    }
    let (name, _port) = address.as_str().rsplit_once(':').expect("an address has a port");
    let mut found = SYSTEM.find(name).await?;
    for place in &mut found {
        place.set_port(address.port());
    }
    Ok(found)
}

/// Waits up to [`LOOKUP_MAX`] until each name in `addresses` has been looked up once. A caller that judges servers by a
/// short timeout does this first, so that it does not blame them for a slow name server.
pub async fn look_up(addresses: &[Address]) {
    let names: Vec<&str> = addresses.iter().filter_map(|address| Some(address.name()?.rsplit_once(':')?.0)).collect();
    SYSTEM.look_up(&names).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    #[tokio::test]
    async fn several_names_are_looked_up_at_the_same_time() {
        let both = std::sync::Barrier::new(2);
        let resolver = Resolver::new(move |_| {
            both.wait();
            Ok(Vec::new())
        });
        tokio::time::timeout(LOOKUP_MAX / 2, resolver.look_up(&["one", "two"])).await.expect("both have ended");
    }

    #[tokio::test]
    async fn only_the_first_lookup_is_waited_for() {
        let resolver = Resolver::new(|_| Err(io::ErrorKind::NotFound.into()));
        resolver.look_up(&["store"]).await;
        let host = resolver.hosts.lock()["store"].subscribe();
        assert!(host.borrow().answer.is_some());
        resolver.look_up(&["store"]).await;
        assert!(!host.has_changed().expect("open"), "a second lookup has started");
    }

    #[tokio::test]
    async fn a_slow_lookup_serves_the_callers_after_the_one_that_gave_up() {
        let (answers, awaited) = mpsc::channel();
        let awaited = Mutex::new(awaited);
        let resolver = Resolver::new(move |_| awaited.lock().recv().map_err(io::Error::other));
        for _ in 0..3 {
            tokio::time::timeout(Duration::from_millis(1), resolver.find("store")).await.expect_err("no answer yet");
        }
        assert_eq!(Arc::strong_count(&resolver.lookup), 2, "only one thread asks");

        for last_byte in [1, 2] {
            let places = vec![SocketAddr::from(([127, 0, 0, last_byte], 0))];
            let mut host = resolver.refresh("store");
            answers.send(places.clone()).expect("awaited");
            host.wait_for(|host| !host.is_in_flight).await.expect("answered");
            assert_eq!(resolver.find("store").await.expect("the last answer"), places);
        }
    }
}
