//! The CSI driver as an orchestrator sees it: the real binary on its socket, a real cluster and real mounts. The tests
//! act as a provisioner, an attacher and two kubelets.
//!
//! Run them with `cargo xtask test --only plugins`, as root, since they mount volumes. All tests share one cluster.

mod access;
mod container;
mod crashes;
mod database;
mod errors;
mod identities;
mod kubelet;
mod life;
mod many;
mod orchestrator;
mod places;
mod snapshot_groups;
mod snapshots;
mod steps;
mod world;
