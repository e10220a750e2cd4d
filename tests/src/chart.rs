//! The Helm chart in `deploy/kubernetes`, rendered by `helm template`.

use crate::command::{find, must, repository};
use serde_json::Value;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

/// The time limit of a program that only reads the deployment files.
pub const LIMIT: Duration = Duration::from_secs(120);

fn helm() -> Option<PathBuf> {
    std::env::var_os("HOLDFAST_TEST_HELM").map(PathBuf::from).or_else(|| find("helm"))
}

/// Whether Helm is installed. If not, `test` is skipped.
pub fn can_render(test: &str) -> bool {
    let is_installed = helm().is_some();
    if !is_installed {
        crate::skip(test, "Helm is not installed");
    }
    is_installed
}

/// The chart's manifests, with further options of `helm template`.
///
/// # Panics
/// When Helm is missing, or the chart or an option is invalid.
pub fn render(options: &[&str]) -> String {
    template("deploy/kubernetes/chart", options).unwrap_or_else(|error| panic!("{options:?}: {error:#}"))
}

/// The manifests of the chart in a folder or an archive.
///
/// # Errors
/// When the chart or an option is invalid.
///
/// # Panics
/// When Helm is missing.
pub fn template(chart: &str, options: &[&str]) -> anyhow::Result<String> {
    let mut command = Command::new(helm().expect("Helm is installed"));
    command.args(["template", "holdfast", chart, "--namespace=holdfast"]);
    must(command.args(options).current_dir(repository()), LIMIT)
}

/// The objects of the chart.
///
/// # Panics
/// As [`render`].
pub fn objects(options: &[&str]) -> Vec<Value> {
    documents(&render(options))
}

/// The documents of a YAML text. As for Kubernetes, a number with a leading zero is octal.
///
/// # Panics
/// When the text is invalid or repeats a key.
pub fn documents(yaml: &str) -> Vec<Value> {
    let options = serde_saphyr::options! { legacy_octal_numbers: true };
    serde_saphyr::from_multiple_with_options(yaml, options).expect("valid YAML")
}
