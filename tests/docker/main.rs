//! Docker volumes with the real engine: two hosts, each with an engine and a plugin, and a cluster of processes.

mod copies;
mod life;
mod managed;
mod outage;
mod podman;
mod provisioner;
mod zombie;

use holdfast_tests::docker::{DockerHost, PROGRAMS};
use holdfast_tests::{Cluster, Options, can_mount};

/// A small, healthy cluster with each server on its own host, and two replicas.
fn cluster() -> Cluster {
    Cluster::start(&Options { metadata: 1, storage: 2, replicas: 2, namespaces: true, ..Options::default() })
        .expect("a healthy cluster")
}

/// An engine with its plugin, on a host of the cluster's network.
fn host(cluster: &Cluster, name: &str) -> DockerHost {
    DockerHost::start(cluster, name).expect("an engine and a plugin")
}

fn can_run(name: &str) -> bool {
    can_mount(name, &PROGRAMS)
}
