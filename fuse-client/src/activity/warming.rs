//! Both ends of the socket by which `holdfast cache warm` prepares a mount.
//!
//! * The mount drops the file data in its memory. A read that memory answers does not pass the disk cache, so a file that
//!   the mount has just written would stay cold.
//! * While the connection is open, the mount protects its fills from eviction. In a full cache, the last files would
//!   otherwise evict the first.
//!
//! Only a mount with a disk cache listens, and it obeys only root and its owner. It sends one byte when it is ready.

use super::socket::{PATIENCE, RETRY, bind, is_root_or_owner};
use holdfast_client::Client;
use holdfast_mounts::Mounted;
use std::io;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::task::JoinSet;

fn address(device: &str) -> String {
    format!("\0holdfast-warm-{device}")
}

/// Serves the mount with this device number, until the future is dropped.
pub(crate) async fn serve_warmers(device: String, client: Client) {
    let listener = bind(&address(&device), "`holdfast cache warm` cannot reach this mount for now").await;
    let mut warmers = JoinSet::new();
    loop {
        match listener.accept().await {
            Ok((stream, _)) if stream.peer_cred().is_ok_and(is_root_or_owner) => {
                warmers.spawn(serve(stream, client.clone()));
            }
            Ok(_) => {}
            Err(_) => tokio::time::sleep(RETRY).await,
        }
        while warmers.try_join_next().is_some() {}
    }
}

/// Returns when the command has gone.
async fn serve(mut stream: UnixStream, client: Client) -> io::Result<()> {
    let _protection = client.disk_cache().map(|cache| cache.protect_fills());
    client.clear_read_cache();
    stream.write_u8(0).await?;
    stream.read_u8().await.map(drop)
}

/// Keeps a mount prepared, until it is dropped.
#[derive(Debug)]
pub struct Warming {
    _connection: UnixStream,
}

impl Warming {
    /// Prepares a mount with a disk cache, and waits for that.
    ///
    /// # Errors
    /// If its process cannot be reached, or does not answer.
    pub async fn begin(mounted: &Mounted) -> io::Result<Self> {
        let exchange = async {
            let mut connection = UnixStream::connect(address(&mounted.device)).await?;
            // The mount closes the connection of any other user, whose reads then fill the cache as a program's do.
            connection.read(&mut [0]).await.map(|_| Self { _connection: connection })
        };
        tokio::time::timeout(PATIENCE, exchange).await?
    }
}
