//! The planner against a model of a node that checks the invariants at every step.

use super::*;

fn set(volumes: &[&str]) -> BTreeSet<String> {
    volumes.iter().map(ToString::to_string).collect()
}

fn pod(name: &str, volumes: &[&str]) -> Pod {
    Pod {
        namespace: "apps".into(),
        name: name.into(),
        uid: name.into(),
        volumes: set(volumes),
        stays: None,
        has_finalizer: false,
    }
}

/// A node on which all volumes of these pods are attached and mounted.
fn running(pods: Vec<Pod>) -> NodeState {
    let in_use: BTreeSet<String> = pods.iter().flat_map(|pod| pod.volumes.clone()).collect();
    let attached = in_use.iter().map(|volume| (volume.clone(), 1)).collect();
    NodeState { pods, attached, in_use, ..NodeState::default() }
}

/// Makes the smallest change that the first step can make: all that a controller does before it crashes. Returns
/// whether there was a step.
fn advance(verdict: NodeVerdict, node: &mut NodeState) -> bool {
    let Some(step) = next_steps(verdict, node).into_iter().next() else { return false };
    match step {
        Step::Taint(record) => (node.tainted, node.record) = (true, Some(record)),
        Step::Untaint => (node.tainted, node.record) = (false, None),
        Step::Fence(fences) => {
            let (volume, generation) = fences.first_key_value().expect("not empty");
            assert!(node.tainted && node.record.as_ref().is_some_and(|record| record.contains_key(volume)));
            assert_eq!(node.attached[volume], *generation);
            if !node.ending.insert(volume.clone()) {
                node.ending.remove(volume);
                node.attached.remove(volume);
            }
        }
        Step::Delete(pod) => {
            assert!(node.tainted && pod.stays.is_none());
            assert!(pod.volumes.iter().all(|volume| !node.attached.contains_key(volume)), "{pod:?} is not fenced");
            node.pods.retain(|other| *other != pod);
        }
        Step::Release(volumes) => {
            assert!(volumes.iter().all(|volume| !node.attached.contains_key(volume) && !is_used(&node.pods, volume)));
            node.in_use.retain(|volume| !volumes.contains(volume));
        }
    }
    true
}

fn settle(verdict: NodeVerdict, node: &mut NodeState) -> usize {
    (0..100).find(|_| !advance(verdict, node)).expect("the steps come to an end")
}

fn two_pods() -> NodeState {
    running(vec![pod("db", &["data", "wal"]), pod("web", &["www"])])
}

/// The state after each number of changes in the failover of [`two_pods`].
fn interruptions() -> impl Iterator<Item = NodeState> {
    let next = |node: &NodeState| {
        let mut node = node.clone();
        advance(NodeVerdict::Lost, &mut node).then_some(node)
    };
    std::iter::successors(Some(two_pods()), next)
}

#[test]
fn a_lost_node_is_emptied_and_gets_its_taint_removed_when_it_returns() {
    let mut node = two_pods();
    settle(NodeVerdict::Lost, &mut node);
    assert!(node.tainted && node.pods.is_empty() && node.attached.is_empty() && node.in_use.is_empty(), "{node:?}");
    assert_eq!(settle(NodeVerdict::Working, &mut node), 0);
    settle(NodeVerdict::Alive, &mut node);
    assert_eq!(node, NodeState::default());
}

#[test]
fn nothing_happens_to_a_node_that_is_not_lost_or_while_the_controller_is_in_doubt() {
    for verdict in [NodeVerdict::Alive, NodeVerdict::Working] {
        assert_eq!(next_steps(verdict, &two_pods()), []);
    }
    for node in interruptions() {
        assert_eq!(next_steps(NodeVerdict::Unknown, &node), []);
        assert_eq!(next_steps(NodeVerdict::LostAmongMany, &node), []);
    }
}

#[test]
fn an_attachment_that_appears_during_a_failover_is_fenced_too() {
    for mut node in interruptions().filter(|node| node.in_use.contains("data")) {
        node.attached.insert("data".into(), 3);
        node.ending.remove("data");
        settle(NodeVerdict::Lost, &mut node);
        assert!(node.pods.is_empty() && node.attached.is_empty() && node.in_use.is_empty(), "{node:?}");
    }
}

#[test]
fn a_node_that_returns_midway_keeps_exactly_the_pods_whose_mounts_work() {
    for (before, reattached) in interruptions().flat_map(|node| [(node.clone(), false), (node, true)]) {
        let works = |volume: &String| before.attached.contains_key(volume) && !before.ending.contains(volume);
        let intact: Vec<Pod> = before.pods.iter().filter(|pod| pod.volumes.iter().all(works)).cloned().collect();
        let mut node = before.clone();
        if reattached {
            node.attached.entry("data".into()).or_insert(3);
        }
        settle(NodeVerdict::Alive, &mut node);
        assert_eq!((&node.pods, node.tainted), (&intact, false), "from {before:?}");
        assert!(intact.iter().flat_map(|pod| &pod.volumes).all(|volume| node.attached[volume] == 1));
    }
}

#[test]
fn a_record_whose_taint_was_removed_by_hand_harms_no_later_pod() {
    let mut node = NodeState { record: Some([("data".into(), 0)].into()), ..two_pods() };
    assert_eq!(next_steps(NodeVerdict::Alive, &node), [Step::Untaint]);
    assert_eq!(next_steps(NodeVerdict::Working, &node), []);
    assert_eq!(next_steps(NodeVerdict::Lost, &node), [Step::Taint(node.attached.clone())]);
    settle(NodeVerdict::Alive, &mut node);
    assert_eq!(node, two_pods());
}

#[test]
fn a_pod_that_stays_keeps_its_volumes_and_the_pods_that_share_them() {
    let bare = Pod { stays: Some("it has no controller".into()), ..pod("bare", &["a"]) };
    let mut node = running(vec![pod("far", &["b", "c"]), pod("near", &["a", "b"]), bare, pod("free", &["d"])]);
    let left: Vec<&str> = left_behind(&node.pods).map(|(pod, _)| pod.name.as_str()).collect();
    assert_eq!(left, ["far", "near", "bare"]);
    settle(NodeVerdict::Lost, &mut node);
    assert_eq!((node.pods.len(), &node.in_use), (3, &set(&["a", "b", "c"])));
    assert!(node.attached.keys().eq(&node.in_use) && node.ending.is_empty());
}

#[test]
fn a_volume_whose_pod_is_gone_already_is_fenced_and_released() {
    let mut node = NodeState { pods: Vec::new(), ..two_pods() };
    settle(NodeVerdict::Lost, &mut node);
    assert!(node.attached.is_empty() && node.in_use.is_empty(), "{node:?}");
}
