//! A volume's health as its users see it, from the cluster's findings.

use holdfast_types::PoolId;
use holdfast_wire::admin::ClusterStatus;
use holdfast_wire::health::{Finding, Health, Severity, VOLUME_FULL};
use holdfast_wire::pools::Pools;

/// The most findings in one message, which ends up in an orchestrator's event.
const FINDINGS_SHOWN: usize = 3;

/// A volume's health.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Condition {
    /// Applications are affected.
    pub abnormal: bool,
    /// A description.
    pub message: String,
}

/// The health of all volumes at one moment.
#[derive(Clone, Debug)]
pub enum Conditions {
    /// The leader's assessment.
    Assessed(Health, Pools),
    /// The condition of every volume, under a leader of release 0.1.0.
    Common(Condition),
}

impl Conditions {
    /// From the counts of groups, which a leader of any release reports.
    pub(crate) fn of_status(status: &ClusterStatus) -> Self {
        let all = status.groups_total;
        let degraded = status.groups_degraded;
        let waiting = status.groups_waiting;
        let message = if waiting > 0 {
            format!("{waiting} of {all} groups have too few copies: writes to them wait until a storage node is back")
        } else if degraded > 0 {
            format!("usable; {degraded} of {all} groups have too few replicas and are being repaired")
        } else {
            "all data is fully replicated".into()
        };
        Self::Common(Condition { abnormal: waiting > 0, message })
    }

    /// The condition of the volume with this name, in this pool.
    pub fn of(&self, volume: &str, pool: PoolId) -> Condition {
        let mut findings: Vec<&Finding> = match self {
            Self::Assessed(health, pools) => health.affecting(volume, pools.numbered(pool)).collect(),
            Self::Common(condition) => return condition.clone(),
        };
        let fails_calls = |finding: &Finding| finding.severity == Severity::Unavailable || finding.code == VOLUME_FULL;
        findings.sort_by_key(|finding| !fails_calls(finding));
        let texts =
            findings.iter().take(FINDINGS_SHOWN).map(|finding| format!("{} [{}]", finding.summary, finding.code));
        let text = texts.collect::<Vec<_>>().join("; ");
        match findings.first() {
            None => Condition { abnormal: false, message: "all data is fully replicated".into() },
            Some(first) if fails_calls(first) => {
                Condition { abnormal: true, message: format!("{text}. {}", first.effect) }
            }
            Some(_) => Condition { abnormal: false, message: format!("usable; {text}") },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_wire::pools::PoolStatus;

    fn finding(code: &str, subject: &str, severity: Severity) -> Finding {
        let summary = format!("about {subject}");
        let effect = "Effect.".into();
        let action = String::new();
        Finding { code: code.into(), subject: subject.into(), severity, summary, effect, action, since: None }
    }

    #[test]
    fn only_findings_that_fail_calls_of_the_volume_are_abnormal() {
        let mut findings = vec![
            finding("node_down", "storage node 1", Severity::Degraded),
            finding(VOLUME_FULL, "volume a", Severity::Warning),
        ];
        let conditions =
            Conditions::Assessed(Health { findings: findings.clone(), ..Health::default() }, Pools::default());
        let a = conditions.of("a", PoolId::DEFAULT);
        let b = conditions.of("b", PoolId::DEFAULT);
        assert!(a.abnormal && a.message.starts_with("about volume a [volume_full]; about storage node 1"), "{a:?}");
        assert_eq!((b.abnormal, b.message.as_str()), (false, "usable; about storage node 1 [node_down]"));
        findings.push(finding("pool_full", "cluster", Severity::Unavailable));
        let hdd = PoolStatus {
            name: "hdd".into(),
            id: Some(PoolId(1)),
            disks: Vec::new(),
            nodes: 3,
            nodes_needed: 3,
            space: None,
        };
        let conditions = Conditions::Assessed(Health { findings, ..Health::default() }, Pools(vec![hdd]));
        assert!(conditions.of("b", PoolId::DEFAULT).abnormal && !conditions.of("b", PoolId(1)).abnormal);
    }
}
