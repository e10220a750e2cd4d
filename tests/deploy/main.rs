//! What is in `deploy/`, held against the program: manifests, chart, Dockerfile, Compose file. No Kubernetes and no registry of images is in reach
//! of the tests: what a kubelet would do with a server's pod is played with namespaces.

mod compose;
mod kubernetes;
mod package;
mod pods;

use holdfast_tests::chart::LIMIT;
use holdfast_tests::command::{holdfast, must};
use std::process::Command;

/// The program takes these words: an unknown flag or subcommand is refused before it gets to the last one.
fn assert_taken(words: &[String]) {
    let mut command = Command::new(holdfast().expect("built"));
    command.args(words).arg("--help");
    must(&mut command, LIMIT).unwrap_or_else(|error| panic!("{words:?}: {error:#}"));
}
