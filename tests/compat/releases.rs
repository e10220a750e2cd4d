//! The table of earlier releases, `releases.txt`, against this build's version, level and fixtures.

use holdfast_tests::command::repository;
use holdfast_tests::releases::{Release, all};

fn numbers(version: &str) -> Vec<u32> {
    version.split('.').map(|number| number.parse().expect("a version of three numbers")).collect()
}

/// With the version of a release, the chart would act on the `finalizeUpgrade` that was set for that release.
#[test]
fn the_version_is_above_every_release() {
    let version = env!("CARGO_PKG_VERSION");
    for release in all() {
        assert!(numbers(version) > numbers(release.version), "raise the version above {}", release.version);
    }
    let chart = std::fs::read_to_string(repository().join("deploy/kubernetes/chart/Chart.yaml")).expect("the chart");
    for key in ["version: ", "appVersion: "] {
        let found = chart.lines().find_map(|line| line.strip_prefix(key)).map(|value| value.trim_matches('"'));
        assert_eq!(found, Some(version), "{key}in Chart.yaml must be the workspace's version");
    }
}

#[test]
fn every_release_has_a_changelog_section_and_fixtures() {
    let changelog = std::fs::read_to_string(repository().join("CHANGELOG.md")).expect("the changelog");
    let sections: Vec<&str> = changelog.lines().rev().filter_map(|line| line.strip_prefix("## ")).collect();
    let versions: Vec<&str> = all().iter().map(|release| release.version).chain([env!("CARGO_PKG_VERSION")]).collect();
    assert_eq!(sections, versions, "the changelog has a section for each line of releases.txt, and for this version");
    for Release { version, .. } in all() {
        for folder in ["metadata/core/src/testing/fixtures", "tests/compat/fixtures"] {
            let mut names = std::fs::read_dir(repository().join(folder)).expect("listed").flatten();
            let is_sample = |name: &str| name.starts_with(version) && name.ends_with(".txt");
            assert!(names.any(|entry| is_sample(&entry.file_name().to_string_lossy())), "{folder} lacks {version}");
        }
        let logs = ["logs-unfinalized", "logs-finalized", "logs-encrypted"];
        let logs = if numbers(version) >= numbers("0.5.0") { &logs[..] } else { &[] };
        for name in ["clean", "killed"].iter().chain(logs) {
            let path = format!("tests/compat/fixtures/{version}/{name}.tar.xz");
            assert!(repository().join(&path).exists(), "{path} is missing; see CONTRIBUTING.md");
        }
    }
}
