//! The values that fit the chart to a platform: scheduling, labels, registries and sidecars, and the schema of all values.

use crate::kubernetes::assert_known;
use holdfast_tests::chart::{can_render, objects, render, template};
use k8s_openapi::api::core::v1::PodTemplateSpec;
use serde_json::{Value, json};

/// Each workload, and the key of its values.
const WORKLOADS: [(&str, &str); 9] = [
    ("holdfast-metadata", "metadata"),
    ("holdfast-storage", "storage"),
    ("holdfast-failover", "failover"),
    ("holdfast-csi-controller", "csi.controller"),
    ("holdfast-csi-node", "csi.node"),
    ("holdfast-setup", "hooks"),
    ("holdfast-claims", "hooks"),
    ("holdfast-uninstall", "hooks"),
    ("holdfast-finalize", "hooks"),
];
/// Enables all optional objects and containers.
pub const EVERYTHING: &str = concat!(
    "--set=storage.zones=true,csi.snapshots=true,monitoring.serviceMonitor=true,finalizeUpgrade=",
    env!("CARGO_PKG_VERSION")
);
const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";

pub fn workloads(objects: &[Value]) -> Vec<&Value> {
    let found: Vec<&Value> = objects.iter().filter(|object| object["spec"]["template"].is_object()).collect();
    assert_eq!(found.len(), WORKLOADS.len());
    found
}

#[test]
fn every_pod_can_pull_its_image_and_runs_only_where_that_fits() {
    if !can_render("values::every_pod_can_pull_its_image_and_runs_only_where_that_fits") {
        return;
    }
    let values = "--set=image.architecture=arm64,image.pullSecrets[0]=a,image.pullSecrets[1].name=b";
    for workload in workloads(&objects(&[EVERYTHING, values])) {
        let pod = &workload["spec"]["template"]["spec"];
        assert_eq!(pod["imagePullSecrets"], json!([{"name": "a"}, {"name": "b"}]), "{workload}");
        assert_eq!(pod["nodeSelector"], json!({"kubernetes.io/os": "linux", "kubernetes.io/arch": "arm64"}));
    }
}

/// Values for a component, each of which contains its key.
fn component(key: &str) -> Value {
    json!({
        "nodeSelector": {key: true},
        "tolerations": [{"key": key}],
        "affinity": {"podAntiAffinity": {REQUIRED: [{"topologyKey": key}]}},
        "resources": {"limits": {key: "1"}},
        "labels": {"workload": key},
        "annotations": {"workload": key},
        "podLabels": {"pod": key, "app.kubernetes.io/name": key},
        "podAnnotations": {"pod": key},
        "podSecurityContext": {"seLinuxOptions": {"type": key}},
    })
}

#[test]
fn each_component_gets_its_own_values() {
    if !can_render("values::each_component_gets_its_own_values") {
        return;
    }
    let values = WORKLOADS.map(|(_, key)| format!("{key}={}", component(key))).join(",");
    let common = r#"--set-json=commonLabels.team=12345678,csi.sidecarResources.limits.sidecar="1""#;
    let objects = objects(&[EVERYTHING, "--set-json", &values, common]);
    assert!(objects.iter().all(|object| object["metadata"]["labels"]["team"] == "12345678"));
    for workload in workloads(&objects) {
        let (_, key) = WORKLOADS.into_iter().find(|(name, _)| workload["metadata"]["name"] == *name).expect("known");
        let pod = &workload["spec"]["template"];
        assert_known::<PodTemplateSpec>(pod);
        for field in ["labels", "annotations"] {
            assert_eq!(workload["metadata"][field]["workload"], key);
            assert_eq!(pod["metadata"][field]["pod"], key);
        }
        assert_eq!(workload["metadata"]["annotations"]["helm.sh/hook"].is_string(), key == "hooks");
        assert_eq!(pod["metadata"]["labels"]["app.kubernetes.io/name"], "holdfast", "the selectors need it");

        let spec = &pod["spec"];
        assert_eq!(spec["nodeSelector"], json!({"kubernetes.io/os": "linux", key: "true"}));
        assert_eq!(spec["securityContext"], json!({"seLinuxOptions": {"type": key}}));
        assert_eq!(spec["tolerations"], json!([{"key": key}]));
        let rules = &spec["affinity"]["podAntiAffinity"][REQUIRED];
        assert_eq!(rules[0]["topologyKey"], key);
        assert_eq!(rules[1]["topologyKey"] == "kubernetes.io/hostname", workload["kind"] == "StatefulSet", "{key}");
        for container in ["initContainers", "containers"].into_iter().filter_map(|list| spec[list].as_array()).flatten()
        {
            let owner = if container["image"] == spec["containers"][0]["image"] { key } else { "sidecar" };
            assert_eq!(container["resources"]["limits"][owner], "1", "{container}");
        }
    }
}

#[test]
fn the_sidecars_know_the_served_api_of_attributes_classes() {
    const BETA: &str = "--api-versions=storage.k8s.io/v1beta1/VolumeAttributesClass";
    const STABLE: &str = "--api-versions=storage.k8s.io/v1/VolumeAttributesClass";
    if !can_render("values::the_sidecars_know_the_served_api_of_attributes_classes") {
        return;
    }
    let cases: [(&[&str], [&str; 2]); 5] = [
        (&[BETA], ["csi-provisioner:v5.", "csi-resizer:v1."]),
        (&[STABLE], ["csi-provisioner:v6.", "csi-resizer:v2."]),
        (&[STABLE, BETA], ["csi-provisioner:v6.", "csi-resizer:v2."]),
        (&[STABLE, "--set=csi.sidecars.provisioner=mirror:1"], ["image: mirror:1", "csi-resizer:v2."]),
        (&[STABLE, "--set=csi.volumeAttributesClasses=false"], ["csi-provisioner:v6.", "VolumeAttributesClass=false"]),
    ];
    for (options, expected) in cases {
        let manifests = render(options);
        assert!(expected.iter().all(|text| manifests.contains(text)), "{options:?} must give {expected:?}");
    }
}

#[test]
fn the_schema_refuses_wrong_shapes_but_nothing_that_releases_took() {
    if !can_render("values::the_schema_refuses_wrong_shapes_but_nothing_that_releases_took") {
        return;
    }
    let loose = [
        "--set-string=storage.replicas=3,csi.node.telemetryPort=9841,failover.enabled=true,ca.rotate=0",
        "--set=global.unknown=1,storage.unknown=1,extraEnv=,metadata.shards=,finalizeUpgrade=false,image.tag=7",
        "--set-json=metadata.extraEnv={}",
    ];
    assert!(objects(&loose) == objects(&["--set-string=image.tag=7"]));

    let wrong = "--set=storage.replace=2,failover.replicas=two,image.architecture=x86,hooks.tolerations.key=a";
    let refusal = format!("{:#}", template("deploy/kubernetes/chart", &[wrong]).expect_err("refused"));
    let (_, reasons) = refusal.split_once("schema").expect("refused by the schema");
    for key in ["replace", "replicas", "architecture", "tolerations"] {
        assert!(reasons.contains(key), "{key}: {refusal}");
    }
}
