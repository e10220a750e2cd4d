//! The alert rules and the chart's objects for the Prometheus operator.

use holdfast_metadata_server::health::Code;
use holdfast_tests::chart::{LIMIT, can_render, objects};
use holdfast_tests::command::{find, must, repository};
use holdfast_tests::skip;
use holdfast_wire::health::Severity;
use serde_json::{Value, json};
use std::process::Command;

fn read(path: &str) -> String {
    std::fs::read_to_string(repository().join(path)).expect("readable")
}

#[test]
fn promtool_accepts_the_rules_and_their_tests() {
    if find("promtool").is_none() {
        return skip("monitoring::promtool_accepts_the_rules_and_their_tests", "promtool is not installed");
    }
    for words in [["check", "rules", "deploy/monitoring/alerts.yml"], ["test", "rules", "tests/deploy/alerts_test.yml"]]
    {
        must(Command::new("promtool").args(words).current_dir(repository()), LIMIT).expect("accepted");
    }
}

#[test]
fn every_finding_has_a_runbook_and_unless_it_is_a_notice_an_alert() {
    let (rules, runbooks) = (read("deploy/monitoring/alerts.yml"), read("docs/operations/runbooks.md"));
    for code in Code::ALL {
        let name = code.name();
        assert!(runbooks.contains(&format!("`{name}`")), "docs/operations/runbooks.md lacks {name}");
        let has_alert = rules.contains(&format!("code=\"{name}\"")) || rules.contains(&format!("code: {name} "));
        assert_eq!(has_alert, code.severity() > Severity::Notice, "{name}");
    }
    let anchor = |heading: &str| heading.to_lowercase().replace(' ', "-").replace('\'', "");
    let anchors: Vec<String> = runbooks.lines().filter_map(|line| line.strip_prefix("### ")).map(anchor).collect();
    let links: Vec<&str> = rules.lines().filter_map(|line| Some(line.split_once("/runbooks.md#")?.1)).collect();
    assert_eq!(links.len(), rules.matches("- alert:").count(), "an alert has no runbook");
    for link in links {
        assert!(anchors.iter().any(|anchor| anchor == link), "docs/operations/runbooks.md has no section {link}");
    }
}

#[test]
fn the_service_monitor_finds_the_telemetry_port_of_every_pod() {
    if !can_render("monitoring::the_service_monitor_finds_the_telemetry_port_of_every_pod") {
        return;
    }
    let all = objects(&[
        "--set=monitoring.serviceMonitor=true",
        "--set=monitoring.prometheusRule=true",
        "--set=monitoring.labels.release=prometheus",
        "--set=monitoring.runbookUrl=https://wiki.example/runbooks",
    ]);
    let of = |kind: &'static str| all.iter().filter(move |object| object["kind"] == kind);
    let selects = |selector: &Value, object: &Value| {
        selector.as_object().expect("a selector").iter().all(|(key, value)| object["metadata"]["labels"][key] == *value)
    };
    let monitor = of("ServiceMonitor").next().expect("a ServiceMonitor");
    let services: Vec<&Value> =
        of("Service").filter(|s| selects(&monitor["spec"]["selector"]["matchLabels"], s)).collect();
    let [service] = services[..] else { panic!("it must select one Service: {services:?}") };
    let port = &service["spec"]["ports"][0];
    assert_eq!(port["name"], monitor["spec"]["endpoints"][0]["port"]);
    assert_eq!(service["spec"]["publishNotReadyAddresses"], true, "no server is ready without a quorum");
    for pod in of("StatefulSet").chain(of("Deployment")).chain(of("DaemonSet")).map(|set| &set["spec"]["template"]) {
        let ports = pod["spec"]["containers"][0]["ports"].as_array().expect("ports");
        assert!(selects(&service["spec"]["selector"], pod), "{pod}");
        assert!(ports.iter().any(|other| other["name"] == port["targetPort"]), "{pod}");
    }
    let rule = of("PrometheusRule").next().expect("a PrometheusRule");
    assert_eq!([monitor, rule].map(|object| &object["metadata"]["labels"]["release"]), [&json!("prometheus"); 2]);
    let first = &rule["spec"]["groups"][0]["rules"][0]["annotations"]["runbook_url"];
    assert_eq!(first, "https://wiki.example/runbooks#a-majority-of-the-metadata-servers-is-down");
}
