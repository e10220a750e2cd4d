//! Checks `deploy/` against the binary: manifests, chart, image, Dockerfile and Compose file. The tests have no Kubernetes
//! and no image registry, so they simulate a kubelet with namespaces.

mod compose;
mod getting_started;
mod hooks;
mod hosts;
mod image;
mod kubelets;
mod kubernetes;
mod monitoring;
mod package;
mod platforms;
mod pods;
mod services;
mod values;

use holdfast_tests::chart::LIMIT;
use holdfast_tests::command::{holdfast, must};
use std::process::Command;

/// Asserts that the binary accepts these arguments. It would refuse an unknown flag or subcommand before reaching the
/// last one.
fn assert_taken(words: &[String]) {
    let mut command = Command::new(holdfast().expect("built"));
    command.args(words).arg("--help");
    must(&mut command, LIMIT).unwrap_or_else(|error| panic!("{words:?}: {error:#}"));
}
