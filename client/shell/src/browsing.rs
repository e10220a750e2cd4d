//! Lists the snapshots of a mounted volume, and opens them for reading. See [`holdfast_wire::browsing`].
//!
//! All of it uses the mount's connections, so it follows replaced servers and renewed certificates as the mount does.

use crate::cluster::{Cluster, RequestError};
use crate::mount::{Client, Notices};
use crate::options::{MountError, MountOptions};
use holdfast_client_core::ClientError;
use holdfast_types::{SessionId, VolumeId};
use holdfast_wire::browsing::{self, Browse, BrowseRequest, ShownSnapshot};
use holdfast_wire::metadata::{MetadataError, Request, Response};
use std::sync::OnceLock;
use std::time::Duration;

/// How long one request looks for a leader. It is then sent again, unless the mount has ended.
const ATTEMPT: Duration = Duration::from_secs(5);
/// The pause between two looks at a mount that has no session or no map just now.
const PAUSE: Duration = Duration::from_millis(20);

/// A mount's access to its volume's snapshots. Like the mount's calls, each method waits for as long as the cluster is
/// unreachable; drop its future to give up.
pub struct Browsing {
    parent: Client,
    cluster: OnceLock<Cluster>,
}

impl Browsing {
    /// Sends nothing yet.
    pub fn of(parent: Client) -> Self {
        Self { parent, cluster: OnceLock::new() }
    }

    /// The mount.
    pub fn parent(&self) -> &Client {
        &self.parent
    }

    /// The snapshots, oldest first. `None` if the volume does not show them.
    ///
    /// # Errors
    /// If the mount's session is over, or the leader refuses.
    pub async fn list(&self) -> Result<Option<Vec<ShownSnapshot>>, ClientError> {
        match self.ask(|parent| BrowseRequest::List { parent }).await? {
            Response::Shown(listing) => Ok(listing),
            _ => Err(ClientError::Protocol { detail: "unexpected reply to a listing of snapshots" }),
        }
    }

    /// Ends the browsers that a previous worker has left.
    ///
    /// # Errors
    /// As [`Self::list`].
    pub async fn close_all(&self) -> Result<(), ClientError> {
        self.ask(|parent| BrowseRequest::CloseAll { parent }).await.map(drop)
    }

    /// Opens a browser on a listed snapshot. The caller must read its notices, and unmount it.
    ///
    /// # Errors
    /// [`ClientError::Refused`] if the snapshot is no longer shown, or the mount has changed its session.
    pub async fn open(&self, snapshot: VolumeId, mut options: MountOptions) -> Result<(Client, Notices), ClientError> {
        let parent = self.session().await?;
        options.config.read_only = true;
        options.config.client.instance = browsing::instance(parent);
        match self.parent.connect_browser(Browse { parent, snapshot }, options).await {
            Ok(connected) => Ok(connected),
            Err(MountError::Client(error)) => Err(error),
            Err(other) => Err(ClientError::Refused { reason: other.to_string() }),
        }
    }

    /// The mount's session, once it knows that and the feature level.
    async fn session(&self) -> Result<SessionId, ClientError> {
        while !self.parent.is_over() {
            if let Some(session) = self.parent.session().filter(|_| self.parent.level().is_some()) {
                return Ok(session);
            }
            tokio::time::sleep(PAUSE).await;
        }
        Err(ClientError::SessionOver { reason: "the session of the mount has ended".into() })
    }

    async fn ask(&self, request: impl Fn(SessionId) -> BrowseRequest) -> Result<Response, ClientError> {
        loop {
            let request = Request::Browse(request(self.session().await?));
            let cluster = self.cluster.get_or_init(|| Cluster::over(self.parent.transport()));
            match cluster.request(request, ATTEMPT).await {
                Ok(response) => return Ok(response),
                // The mount is about to resume under a new session, or to end.
                Err(RequestError::Refused(MetadataError::SessionEnded { .. }) | RequestError::Unavailable { .. }) => {
                    tokio::time::sleep(PAUSE).await;
                }
                Err(error) => return Err(ClientError::Refused { reason: error.to_string() }),
            }
        }
    }
}
