//! The build of this process, in the first log line and as the metric `holdfast_build_info`.

use crate::metrics::{Family, Gauge, Registry};
use std::sync::OnceLock;

pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");

static COMMIT: OnceLock<&'static str> = OnceLock::new();

/// Names the commit that this program was built from; empty if that is not known. Only the first call counts.
pub fn set_commit(commit: &'static str) {
    COMMIT.get_or_init(|| commit);
}

pub(crate) fn commit() -> &'static str {
    COMMIT.get().copied().filter(|commit| !commit.is_empty()).unwrap_or("unknown")
}

pub(crate) fn register(registry: &mut Registry) {
    let info = Family::<[(&str, &str); 2], Gauge>::default();
    info.get_or_create(&[("version", VERSION), ("commit", commit())]).set(1);
    registry.register("holdfast_build_info", "Always 1; the labels name the version and commit of this process", info);
}
