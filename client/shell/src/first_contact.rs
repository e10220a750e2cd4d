//! Chooses the metadata server at which a client without a connection begins its search for the leader.
//!
//! A dead host is silent, so a request to it fails only at the connect timeout. Each new mount and each command would
//! wait that long while the first server of the cluster file is dead, which is just when containers fail over.

use futures_util::stream::{FuturesUnordered, StreamExt};
use holdfast_types::shards::next_server;
use std::time::Duration;

/// How long a server may take to connect before the next one is dialled too.
const HEAD_START: Duration = Duration::from_millis(250);
/// The most servers that are dialled. A shard of five works without two, and busy servers should get few handshakes.
const DIALLED_MAX: usize = 3;

/// The position of the server that connects first in a list of `count`, or `preferred` if none does soon.
pub(crate) async fn choose<F>(preferred: usize, count: usize, connect: impl Fn(usize) -> F) -> usize
where
    F: Future<Output = bool>,
{
    if count == 1 {
        return preferred;
    }
    let mut attempts = FuturesUnordered::new();
    let mut at = preferred;
    for _ in 0..count.min(DIALLED_MAX) {
        let attempt = connect(at);
        attempts.push(async move { attempt.await.then_some(at) });
        if let Ok(Some(Some(connected))) = tokio::time::timeout(HEAD_START, attempts.next()).await {
            return connected;
        }
        at = next_server(at, count);
    }
    preferred
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;

    #[derive(Clone, Copy, PartialEq)]
    enum Server {
        Up,
        Refusing,
        Silent,
    }
    use Server::{Refusing, Silent, Up};

    /// The chosen server, and those that were dialled.
    async fn search(preferred: usize, servers: &[Server]) -> (usize, Vec<usize>) {
        let dialled = RefCell::new(Vec::new());
        let connect = |at: usize| {
            dialled.borrow_mut().push(at);
            async move { if servers[at] == Silent { std::future::pending().await } else { servers[at] == Up } }
        };
        (choose(preferred, servers.len(), connect).await, dialled.take())
    }

    #[tokio::test]
    async fn further_servers_are_dialled_only_until_one_connects() {
        assert_eq!(search(1, &[Up; 3]).await, (1, vec![1]));
        assert_eq!(search(0, &[Silent, Up, Up]).await, (1, vec![0, 1]));
        assert_eq!(search(1, &[Up, Refusing, Silent]).await, (0, vec![1, 2, 0]));
        assert_eq!(search(1, &[Silent; 5]).await, (1, vec![1, 2, 3]));
        assert_eq!(search(0, &[Silent]).await, (0, vec![]));
    }
}
