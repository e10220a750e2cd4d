//! The rendered chart against the published rules of what runs it: OpenShift, SELinux, drains and the kubelet.

use crate::values::{EVERYTHING, workloads};
use holdfast_tests::chart::{can_render, objects, template};
use serde_json::{Value, json};

const OPENSHIFT: &str = "--api-versions=security.openshift.io/v1";

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    list(&pod["initContainers"]).chain(list(&pod["containers"]))
}

/// What OpenShift's default constraint, `restricted-v2`, refuses in a pod. It assigns ids and labels from ranges that
/// differ for each namespace, so a chart can name none.
fn against_restricted_v2(pod: &Value) -> Vec<String> {
    const VOLUMES: [&str; 8] =
        ["configMap", "csi", "downwardAPI", "emptyDir", "ephemeral", "persistentVolumeClaim", "projected", "secret"];
    let mut refused = Vec::new();
    let mut refuse_if = |is_refused: bool, what: &str| refused.extend(is_refused.then(|| what.to_owned()));
    for namespace in ["hostPID", "hostIPC", "hostNetwork"] {
        refuse_if(pod[namespace] == true, namespace);
    }
    refuse_if(list(&pod["volumes"]).any(|volume| VOLUMES.iter().all(|kind| volume[kind].is_null())), "volumes");
    refuse_if(containers(pod).flat_map(|one| list(&one["ports"])).any(|port| !port["hostPort"].is_null()), "hostPort");
    for context in containers(pod).chain([pod]).map(|part| &part["securityContext"]) {
        for assigned in ["runAsUser", "fsGroup", "seLinuxOptions"] {
            refuse_if(!context[assigned].is_null(), assigned);
        }
        for right in ["privileged", "allowPrivilegeEscalation"] {
            refuse_if(context[right] == true, right);
        }
        refuse_if(list(&context["capabilities"]["add"]).any(|added| added != "NET_BIND_SERVICE"), "capabilities");
        refuse_if(context["seccompProfile"]["type"].as_str().is_some_and(|kind| kind != "RuntimeDefault"), "seccomp");
    }
    refused
}

/// Whether a service account may use the constraint `privileged`, which admits any pod.
fn may_be_privileged(objects: &[Value], account: &Value) -> bool {
    let rule = json!({
        "apiGroups": ["security.openshift.io"],
        "resources": ["securitycontextconstraints"],
        "resourceNames": ["privileged"],
        "verbs": ["use"],
    });
    let bindings = objects.iter().filter(|binding| list(&binding["subjects"]).any(|who| who["name"] == *account));
    bindings.map(|binding| &binding["roleRef"]).any(|bound| {
        let is_bound = |role: &&Value| role["kind"] == bound["kind"] && role["metadata"]["name"] == bound["name"];
        objects.iter().filter(is_bound).any(|role| list(&role["rules"]).any(|other| *other == rule))
    })
}

#[test]
fn openshift_admits_every_pod_and_only_the_node_plugin_is_privileged() {
    if !can_render("platforms::openshift_admits_every_pod_and_only_the_node_plugin_is_privileged") {
        return;
    }
    for way in [OPENSHIFT, "--set=openShift=true"] {
        let objects = objects(&[EVERYTHING, way]);
        for workload in workloads(&objects) {
            let (name, pod) = (&workload["metadata"]["name"], &workload["spec"]["template"]["spec"]);
            let is_plugin = name == "holdfast-csi-node";
            let refused = against_restricted_v2(pod);
            assert_eq!(refused.is_empty(), !is_plugin, "{name}: {refused:?}");
            assert_eq!(may_be_privileged(&objects, &pod["serviceAccountName"]), is_plugin, "{name}");
        }
    }
    assert!(objects(&[OPENSHIFT, "--set=openShift=false"]) == objects(&[]));
}

/// Under SELinux, only a privileged container may use the host's directories, or connect to a privileged one's socket.
#[test]
fn selinux_confines_no_container_that_uses_the_hosts_directories() {
    if !can_render("platforms::selinux_confines_no_container_that_uses_the_hosts_directories") {
        return;
    }
    for workload in workloads(&objects(&[EVERYTHING])) {
        let pod = &workload["spec"]["template"]["spec"];
        let is_hosts = |mount: &Value| {
            list(&pod["volumes"]).any(|volume| volume["name"] == mount["name"] && volume["hostPath"].is_object())
        };
        for container in containers(pod) {
            let context = &container["securityContext"];
            let is_privileged = context["privileged"] == true;
            assert_eq!(is_privileged, list(&container["volumeMounts"]).any(is_hosts), "{container}");
            assert_eq!(is_privileged, context["allowPrivilegeEscalation"] != false, "the API server refuses both");
        }
    }
}

fn of<'a>(objects: &'a [Value], kind: &str, name: &str) -> &'a Value {
    let found = objects.iter().find(|object| object["kind"] == kind && object["metadata"]["name"] == name);
    &found.unwrap_or_else(|| panic!("no {kind} {name}"))["spec"]
}

/// A variable of a workload's first container.
fn variable<'a>(workload: &'a Value, name: &str) -> Option<&'a str> {
    let mut variables = list(&workload["template"]["spec"]["containers"][0]["env"]);
    variables.find(|variable| variable["name"] == name)?["value"].as_str()
}

#[test]
fn inline_volumes_are_bounded_and_can_be_turned_off() {
    if !can_render("platforms::inline_volumes_are_bounded_and_can_be_turned_off") {
        return;
    }
    for (values, bound, modes) in [
        ("--set=csi.inline.enabled=true", Some("100Gi"), json!(["Persistent", "Ephemeral"])),
        ("--set=csi.inline.enabled=false,csi.inline.maxSize=none", None, json!(["Persistent"])),
    ] {
        let objects = objects(&[values]);
        assert_eq!(variable(of(&objects, "DaemonSet", "holdfast-csi-node"), "HOLDFAST_INLINE_SIZE_MAX"), bound);
        assert_eq!(of(&objects, "CSIDriver", "csi.holdfast.io")["volumeLifecycleModes"], modes);
    }
}

#[test]
fn the_kubelet_has_no_reason_and_no_right_to_evict_the_servers() {
    if !can_render("platforms::the_kubelet_has_no_reason_and_no_right_to_evict_the_servers") {
        return;
    }
    let chart = objects(&["--set=storage.volume.size=30Gi"]);
    let storage = of(&chart, "StatefulSet", "holdfast-storage");
    let limits = ["HOLDFAST_CLAIM_SIZE", "HOLDFAST_CLAIM_RESERVE", "HOLDFAST_LIMIT_EXISTING"];
    assert_eq!(limits.map(|name| variable(storage, name)), [Some("30Gi"), Some("20%"), None]);
    for (value, class) in [
        ("--set=priority.quota=true", json!("system-cluster-critical")),
        ("--set=priority.controllers=high", json!("high")),
        ("--set=priority.servers=", Value::Null),
    ] {
        let chart = objects(&[value]);
        for name in ["holdfast-metadata", "holdfast-storage"] {
            assert_eq!(of(&chart, "StatefulSet", name)["template"]["spec"]["priorityClassName"], class, "{value}");
        }
    }
}

#[test]
fn the_servers_never_claim_holdfast_volumes() {
    const DEFAULT: &str = concat!(
        r#"--set-json=storageClasses=[{"name":"a","#,
        r#""annotations":{"storageclass.kubernetes.io/is-default-class":true}}]"#
    );
    const LOCAL: &str = "--set=metadata.volume.storageClassName=local";
    if !can_render("platforms::the_servers_never_claim_holdfast_volumes") {
        return;
    }
    let refusal =
        |options: &[&str]| format!("{:#}", template("deploy/kubernetes/chart", options).expect_err("refused"));
    assert!(refusal(&[DEFAULT, LOCAL]).contains("a new storage server would keep its data in Holdfast"));
    assert!(refusal(&["--set=metadata.volume.storageClassName=holdfast-data"]).contains("cannot store itself"));
    assert!(!objects(&[DEFAULT, LOCAL, "--set=storage.volume.storageClassName=local"]).is_empty());
    assert!(!objects(&[DEFAULT, "--set=servers=false"]).is_empty());

    // An existing release still upgrades. Its hook refuses new disks.
    let upgrade = objects(&[DEFAULT, LOCAL, "--is-upgrade"]);
    let words = &of(&upgrade, "Job", "holdfast-setup")["template"]["spec"]["containers"][0]["args"];
    let refusals: Vec<&str> = list(words).filter_map(|word| word.as_str()?.strip_prefix("--no-new-")).collect();
    assert!(
        matches!(refusals[..], [one] if one.starts_with("storage=") && one.contains("--cascade=orphan")),
        "{words}"
    );
}

#[test]
fn the_claim_templates_are_those_of_every_release() {
    if !can_render("platforms::the_claim_templates_are_those_of_every_release") {
        return;
    }
    let objects = objects(&[]);
    for (name, size) in [("holdfast-metadata", "20Gi"), ("holdfast-storage", "500Gi")] {
        let released = json!([{
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "metadata": {"name": "data"},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}},
        }]);
        assert_eq!(of(&objects, "StatefulSet", name)["volumeClaimTemplates"], released, "they cannot change");
    }
}

#[test]
fn drains_wait_for_readiness_and_nothing_else_does() {
    if !can_render("platforms::drains_wait_for_readiness_and_nothing_else_does") {
        return;
    }
    let objects = objects(&[]);
    for name in ["holdfast-metadata", "holdfast-storage"] {
        let (budget, servers) = (of(&objects, "PodDisruptionBudget", name), of(&objects, "StatefulSet", name));
        assert_eq!(*budget, json!({"maxUnavailable": 1, "selector": servers["selector"]}));
        assert_eq!(servers["podManagementPolicy"], "Parallel", "a cold start would wait for the first server");
        assert_eq!(of(&objects, "Service", name)["publishNotReadyAddresses"], true, "it could never catch up");
        let container = &servers["template"]["spec"]["containers"][0];
        let paths =
            ["readinessProbe", "livenessProbe", "startupProbe"].map(|probe| &container[probe]["httpGet"]["path"]);
        assert_eq!(paths, ["/readyz", "/healthz", "/healthz"], "a server that catches up must not be restarted");
    }
}
