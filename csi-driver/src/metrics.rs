//! The driver's metrics.

use holdfast_telemetry::metrics::{Registry, Times, start_time};
use std::sync::Arc;
use std::time::Duration;

/// The calls that are counted; those that only describe the driver are not.
const CALLS: [&str; 23] = [
    "CreateVolume",
    "DeleteVolume",
    "ControllerPublishVolume",
    "ControllerUnpublishVolume",
    "ValidateVolumeCapabilities",
    "ListVolumes",
    "GetCapacity",
    "ControllerExpandVolume",
    "ControllerGetVolume",
    "ControllerModifyVolume",
    "CreateSnapshot",
    "DeleteSnapshot",
    "ListSnapshots",
    "CreateVolumeGroupSnapshot",
    "DeleteVolumeGroupSnapshot",
    "GetVolumeGroupSnapshot",
    "NodeStageVolume",
    "NodeUnstageVolume",
    "NodePublishVolume",
    "NodeUnpublishVolume",
    "NodeGetVolumeStats",
    "NodeGetVolumeHealth",
    "NodeExpandVolume",
];

/// The metrics of one process.
#[derive(Clone)]
pub(crate) struct Metrics {
    calls: Arc<Times>,
}

impl Metrics {
    /// Registers the metrics.
    pub(crate) fn register(registry: &mut Registry) -> Self {
        start_time(registry, "holdfast_csi_start_time", "Start time of the driver (Unix time)");
        let help = "Duration of CSI calls";
        Self { calls: Arc::new(Times::register(registry, "holdfast_csi_call", help, "call", CALLS)) }
    }

    /// Records a finished call.
    pub(crate) fn done(&self, call: &str, took: Duration, failed: bool) {
        self.calls.observe(call, took, failed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_telemetry::metrics::{offences, text};

    #[test]
    fn every_metric_has_help_and_every_call_a_series() {
        let mut registry = Registry::default();
        let metrics = Metrics::register(&mut registry);
        assert_eq!(offences(&registry, "holdfast_csi_"), Vec::<String>::new());
        metrics.done("NodeStageVolume", Duration::from_millis(20), true);
        let text = text(&registry);
        assert!(text.contains("holdfast_csi_call_failures_total{call=\"NodeStageVolume\"} 1"), "{text}");
    }
}
