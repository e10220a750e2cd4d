//! Counts and logs the calls that fail because another host uses their file. Many programs hide that error.
//!
//! Only a refusal that is logged costs a query for the holders, so the limit of the log also bounds those queries.

use crate::activity::Recorder;
use bytes::Bytes;
use holdfast_client::Client;
use holdfast_telemetry::metrics::{Counter, Registry};
use holdfast_telemetry::slow::SlowLog;
use holdfast_types::InodeId;
use holdfast_wire::namespace::NamespaceError;
use holdfast_wire::open::HELD_BY_XATTR;
use std::sync::Arc;
use std::time::Duration;

/// The refusals of one mount.
pub(crate) struct Refusals {
    count: Counter,
    log: SlowLog,
    recorder: Arc<Recorder>,
}

impl Refusals {
    pub fn register(registry: &mut Registry, recorder: Arc<Recorder>) -> Self {
        let count = Counter::default();
        let help = "Calls that failed with EBUSY or ETXTBSY because another host used the file";
        registry.register("holdfast_client_open_refusals", help, count.clone());
        Self { count, log: SlowLog::new(Duration::ZERO), recorder }
    }

    /// Records a refusal. Its line is written once the leader has named the holders.
    pub fn record(&self, client: &Client, inode: InodeId, error: NamespaceError, waited: Duration) {
        self.count.inc();
        let Some(suppressed) = self.log.wants(waited) else { return };
        // The log is a plain file.
        let path = self.recorder.path(inode).filter(|_| !client.is_cluster_encrypted());
        let client = client.clone();
        tokio::spawn(async move {
            let answer = client.xattr(inode, Bytes::from_static(HELD_BY_XATTR)).await;
            let holder = match &answer {
                Ok(text) if text.is_empty() => "a host that has closed it since".into(),
                Ok(text) => String::from_utf8_lossy(text),
                Err(_) => "unknown".into(),
            };
            tracing::warn!(
                path = path.as_deref().map(tracing::field::debug),
                %inode,
                ?holder,
                %error,
                waited_ms = waited.as_millis() as u64,
                suppressed,
                "another host uses the file; run both programs on one host, or set holdfast.open_wait to wait longer"
            );
        });
    }
}
