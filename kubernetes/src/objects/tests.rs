//! Which pods may move, and what the patches change.

use super::*;

const DRIVER: &str = "csi.holdfast.io";

/// A StatefulSet's pod with one claim of ours, after the value at `pointer` is replaced.
fn described(pointer: &str, value: Value) -> Option<Pod> {
    let mount = |name: &str, read_only: bool| json!({ "name": name, "mountPath": name, "readOnly": read_only });
    let mut object = json!({
        "metadata": {
            "namespace": "apps", "name": "db-0", "uid": "u", "labels": {}, "annotations": {}, "finalizers": [],
            "managedFields": [{ "fieldsV1": { "f:spec": { "f:containers": {} } } }],
            "ownerReferences": [{ "apiVersion": "v1", "kind": "StatefulSet", "name": "db", "uid": "o", "controller": true }],
        },
        "spec": {
            "containers": [{ "name": "c", "volumeMounts": [mount("x", false), mount("zone", true), mount("seed", true)] }],
            "initContainers": [{ "name": "i", "volumeMounts": [mount("seed", false)] }],
            "tolerations": [{ "key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute" }],
            "volumes": [{ "name": "data", "persistentVolumeClaim": { "claimName": "data" } }, { "name": "x", "projected": {} }],
        },
        "status": { "conditions": [{ "type": "PodScheduled", "status": "True" }] },
    });
    *object.pointer_mut(pointer).expect("a field") = value;
    let claims = [("data", Bound::Ours("v1".into())), ("db-0-x", Bound::Ours("v2".into())), ("ebs", Bound::Other)];
    let claims = claims.map(|(name, bound)| (name.to_owned(), bound)).into();
    pod(&serde_json::from_value(object).expect("a pod"), &claims, DRIVER)
}

#[test]
fn a_pod_moves_only_if_it_is_replaced_elsewhere_and_all_that_it_writes_is_fenced() {
    let second = "/spec/volumes/1";
    let cases = [
        (second, json!({ "name": "x", "emptyDir": {} }), None),
        (second, json!({ "name": "zone", "hostPath": { "path": "/a" } }), None),
        (second, json!({ "name": "x", "hostPath": { "path": "/a" } }), Some("cannot fence")),
        (second, json!({ "name": "seed", "hostPath": { "path": "/a" } }), Some("cannot fence")),
        (second, json!({ "name": "x", "csi": { "driver": DRIVER } }), None),
        (second, json!({ "name": "x", "csi": { "driver": "secrets", "readOnly": true } }), None),
        (second, json!({ "name": "x", "csi": { "driver": "other" } }), Some("cannot fence")),
        (second, json!({ "name": "x", "nfs": { "server": "s", "path": "/" } }), Some("cannot fence")),
        (second, json!({ "name": "x", "persistentVolumeClaim": { "claimName": "ebs" } }), Some("cannot fence")),
        ("/metadata/ownerReferences", json!([]), Some("no controller")),
        ("/metadata/ownerReferences/0/controller", json!(false), Some("no controller")),
        ("/metadata/ownerReferences/0/kind", json!("DaemonSet"), Some("its node")),
        ("/metadata/annotations", json!({ OPT_OUT: "false" }), Some("opts out")),
        ("/metadata/labels", json!({ OPT_OUT: "false" }), Some("opts out")),
        ("/metadata/labels", json!({ OPT_OUT: "true" }), None),
        ("/metadata/labels", json!({ "app.kubernetes.io/name": "holdfast" }), Some("part of Holdfast")),
        ("/spec/tolerations/0", json!({ "operator": "Exists" }), Some("tolerates")),
        ("/spec/tolerations/0", json!({ "operator": "Exists", "effect": "NoExecute" }), None),
        ("/metadata/managedFields/0/fieldsV1/f:spec", json!({ "f:nodeName": {} }), Some("names the node")),
        ("/status/conditions", json!([]), Some("names the node")),
    ];
    for (pointer, value, reason) in cases {
        let stays = described(pointer, value.clone()).expect("it has a claim of ours").stays;
        assert_eq!(stays.is_some(), reason.is_some(), "{value}: {stays:?}");
        assert!(stays.unwrap_or_default().contains(reason.unwrap_or_default()), "{value}");
    }
    let generic = described(second, json!({ "name": "x", "ephemeral": {} })).expect("ours");
    assert_eq!((generic.volumes.len(), generic.stays), (2, None));
    assert_eq!(described("/spec/volumes/0/persistentVolumeClaim/claimName", json!("ebs")), None);
}

#[test]
fn a_pod_that_a_finalizer_keeps_is_ended_as_a_disruption() {
    let with = |finalizers| described("/metadata/finalizers", finalizers).expect("it has a claim of ours");
    let of_job = with(json!(["batch.kubernetes.io/job-tracking"]));
    assert!(of_job.has_finalizer && !with(json!([])).has_finalizer);
    let ended: core::Pod = serde_json::from_value(failure_patch(&of_job, "a", "2026-01-01T00:00:00Z")).expect("a pod");
    assert!(!is_active(&ended) && ended.uid() == Some(of_job.uid));
    let conditions = ended.status.and_then(|status| status.conditions).expect("conditions");
    assert_eq!((&*conditions[0].type_, &*conditions[0].status), ("DisruptionTarget", "True"));
}

#[test]
fn patches_are_conditional_and_keep_the_taints_and_volumes_of_others() {
    let gpu = json!({ "key": "gpu", "effect": "NoSchedule" });
    let in_use = ["csi.holdfast.io^v1", "csi.holdfast.io^v2", "csi.holdfast.io.other^v1"]
        .map(|entry| format!("kubernetes.io/csi/{entry}"));
    let parse = |object: Value| -> Node { serde_json::from_value(object).expect("a node") };
    let node = parse(json!({
        "metadata": { "resourceVersion": "7" }, "spec": { "taints": [gpu] }, "status": { "volumesInUse": in_use },
    }));
    assert!(node_state(&node, DRIVER).in_use.iter().eq(["v1", "v2"]));
    assert_eq!(
        release_patch(&node, DRIVER, &["v1".to_owned()].into()),
        json!({ "metadata": { "resourceVersion": "7" }, "status": { "volumesInUse": in_use[1..] } })
    );

    let record = Generations::from([("v1".into(), 4)]);
    let tainted = parse(taint_patch(&node, Some(&record)));
    assert_eq!(node_state(&tainted, DRIVER), NodeState { tainted: true, record: Some(record), ..NodeState::default() });
    let metadata = json!({ "resourceVersion": "7", "labels": { LOST: null }, "annotations": { LOST: null } });
    assert_eq!(taint_patch(&tainted, None), json!({ "metadata": metadata, "spec": { "taints": [gpu] } }));
}
