//! Gives the scheduler its certificate while this server leads shard 0 and a volume has a schedule.
//!
//! The scheduler is an ordinary client of the cluster, so the program that runs this server supplies it.

use crate::authority::Keeper;
use crate::config::Config;
use holdfast_metadata_core::health::Overview;
use holdfast_rpc::PeerIdentity;
use holdfast_rpc::ca::Issued;
use holdfast_rpc::files::Files;
use holdfast_types::ServerId;
use holdfast_wire::admin::{ServerPlace, ServerRecord};
use holdfast_wire::credential::CredentialId;
use std::collections::BTreeMap;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::watch;

/// The directory of the certificate, in the server's data directory.
const DIRECTORY: &str = "scheduler";

/// The scheduler's right to work. It ends with this server's term.
#[derive(Clone, Debug)]
pub struct Mandate {
    /// The scheduler's certificate.
    pub files: Files,
    /// The metadata servers' addresses. They are kept current without notifying the receivers.
    pub servers: BTreeMap<ServerId, String>,
}

/// Withdraws the mandate when the server stops.
struct Granted {
    mandates: watch::Sender<Option<Mandate>>,
    directory: PathBuf,
}

impl Drop for Granted {
    fn drop(&mut self) {
        self.mandates.send_replace(None);
        // The next leader's appointment makes a remaining key useless.
        let _ = std::fs::remove_dir_all(&self.directory);
    }
}

/// Updates `mandates` at each of the leader's assessments, about once a second, until it is aborted.
pub(crate) async fn follow(
    config: Config,
    mut overviews: watch::Receiver<Option<Arc<Overview>>>,
    keeper: Arc<Keeper>,
    mandates: watch::Sender<Option<Mandate>>,
) {
    let directory = config.data.join(DIRECTORY);
    let mut held = None::<(CredentialId, Granted)>;
    let mut warned = None;
    while overviews.changed().await.is_ok() {
        let overview = overviews.borrow_and_update().clone();
        let wanted = overview.as_ref().and_then(|overview| overview.seen.scheduler);
        held.take_if(|(id, _)| Some(*id) != wanted);
        let Some((id, overview)) = wanted.zip(overview) else { continue };
        let present = overview.seen.status.metadata.iter().filter(|server| server.place != ServerPlace::Gone);
        let servers: BTreeMap<ServerId, String> =
            present.map(|server| (server.id, address_of(server, &config))).collect();
        if held.is_some() {
            mandates.send_if_modified(|mandate| {
                if let Some(mandate) = mandate {
                    mandate.servers.clone_from(&servers);
                }
                false
            });
            continue;
        }
        match certify(&keeper, id, directory.clone()).await {
            Ok(()) => {
                mandates.send_replace(Some(Mandate { files: Files::within(&directory), servers }));
                held = Some((id, Granted { mandates: mandates.clone(), directory: directory.clone() }));
            }
            Err(error) if warned.replace(id) != Some(id) => {
                tracing::warn!(error, "cannot issue the scheduler's certificate, so no schedule runs; retrying");
            }
            Err(_) => {}
        }
    }
}

/// The configured address comes first, as for Raft. The recorded one may predate a move.
fn address_of(server: &ServerRecord, config: &Config) -> String {
    config.servers.iter().find(|known| known.id == server.id.0).map_or(&server.address, |known| &known.address).clone()
}

async fn certify(keeper: &Keeper, id: CredentialId, directory: PathBuf) -> Result<(), String> {
    let issued = keeper.issue(PeerIdentity::of_credential(id).into()).await?;
    tokio::task::spawn_blocking(move || write(&issued, &directory)).await.map_err(|error| error.to_string())?
}

fn write(issued: &Issued, directory: &Path) -> Result<(), String> {
    let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(directory);
    created.map_err(|error| format!("cannot create {}: {error}", directory.display()))?;
    issued.write(directory).map_err(|error| error.to_string())
}
