//! A volume's health as its users see it, from the cluster's findings.

use holdfast_types::PoolId;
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
pub struct Conditions {
    pub(crate) health: Health,
    pub(crate) pools: Pools,
}

impl Conditions {
    /// The condition of the volume with this name, in this pool.
    pub fn of(&self, volume: &str, pool: PoolId) -> Condition {
        let mut findings: Vec<&Finding> = self.health.affecting(volume, self.pools.numbered(pool)).collect();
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
            Conditions { health: Health { findings: findings.clone(), ..Health::default() }, pools: Pools::default() };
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
        let conditions = Conditions { health: Health { findings, ..Health::default() }, pools: Pools(vec![hdd]) };
        assert!(conditions.of("b", PoolId::DEFAULT).abnormal && !conditions.of("b", PoolId(1)).abnormal);
    }
}
