//! Metric types and naming rules. Each part of a process registers its metrics in a registry that `/metrics` serves.
//!
//! Each crate registers its metrics, with help text and unit, in one file named `metrics.rs`. A name consists of
//! `holdfast_`, the component, the quantity and the unit. Tests check names with [`offences`].

pub use prometheus_client::collector::Collector;
pub use prometheus_client::encoding::DescriptorEncoder;
pub use prometheus_client::metrics::MetricType;
pub use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
pub use prometheus_client::metrics::{counter::Counter, gauge::Gauge};
pub use prometheus_client::registry::{Registry, Unit};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Upper bounds of the latency buckets, in seconds. Each is about twice the previous one.
const BUCKETS: [f64; 18] = [
    0.000_05, 0.000_1, 0.000_2, 0.000_5, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0,
    30.0,
];

/// A label set with one label.
type Label = [(&'static str, &'static str); 1];

/// A latency histogram and a failure counter for each of a fixed set of named operations or stages.
///
/// An observation costs one lookup among a few dozen names and a few atomic additions.
#[derive(Debug)]
pub struct Times {
    operations: BTreeMap<&'static str, (Histogram, Counter)>,
}

impl Times {
    /// Registers `NAME_seconds{label}` and `NAME_failures_total{label}`, and creates a series for each of `names`.
    pub fn register(
        registry: &mut Registry,
        name: &'static str,
        help: &'static str,
        label: &'static str,
        names: impl IntoIterator<Item = &'static str>,
    ) -> Self {
        let took: Family<Label, Histogram, fn() -> Histogram> =
            Family::new_with_constructor(|| Histogram::new(BUCKETS));
        let failed: Family<Label, Counter> = Family::default();
        registry.register_with_unit(name, help, Unit::Seconds, took.clone());
        registry.register(format!("{name}_failures"), format!("{help} (failures only)"), failed.clone());
        let row = |name| {
            let which = [(label, name)];
            (name, (took.get_or_create(&which).clone(), failed.get_or_create(&which).clone()))
        };
        Self { operations: names.into_iter().map(row).collect() }
    }

    /// Records one finished operation. Ignores a name that was not registered.
    pub fn observe(&self, name: &str, took: Duration, failed: bool) {
        let Some((histogram, failures)) = self.operations.get(name) else { return };
        histogram.observe(took.as_secs_f64());
        if failed {
            failures.inc();
        }
    }
}

/// Registers a start-time gauge, set to the current Unix time in seconds.
pub fn start_time(registry: &mut Registry, name: &'static str, help: &'static str) {
    let start = Gauge::<i64>::default();
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    start.set(i64::try_from(now.as_secs()).unwrap_or(0));
    registry.register_with_unit(name, help, Unit::Seconds, start);
}

/// A user's text as a label value: escaped as on a terminal, because alerts and dashboards show it.
pub fn label(text: &str) -> String {
    // With the backslashes doubled, two different names never get the same label.
    holdfast_types::escape::name(&text.replace('\\', r"\\")).into_owned()
}

/// Encodes a registry in the OpenMetrics text format.
pub fn text(registry: &Registry) -> String {
    let mut text = String::new();
    // Writing to a string does not fail.
    let _ = prometheus_client::encoding::text::encode(&mut text, registry);
    text
}

/// Lists duplicate names, missing help texts and wrong prefixes in a registry. For tests.
pub fn offences(registry: &Registry, prefix: &str) -> Vec<String> {
    let text = text(registry);
    let mut seen = BTreeSet::new();
    let mut offences = Vec::new();
    for line in text.lines().filter_map(|line| line.strip_prefix("# HELP ")) {
        let (name, help) = line.split_once(' ').unwrap_or((line, ""));
        if !seen.insert(name) {
            offences.push(format!("{name} is registered twice"));
        }
        if !name.starts_with(prefix) {
            offences.push(format!("{name} does not begin with {prefix}"));
        }
        if help.trim_end_matches('.').len() < 10 {
            offences.push(format!("{name} has no help text"));
        }
    }
    if seen.is_empty() {
        offences.push("nothing is registered".into());
    }
    offences
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operations_are_counted_by_name_with_their_times() {
        let mut registry = Registry::default();
        let times = Times::register(
            &mut registry,
            "holdfast_test_request",
            "Requests of a test",
            "operation",
            ["read", "write"],
        );
        times.observe("write", Duration::from_millis(3), true);
        times.observe("write", Duration::from_millis(300), false);
        times.observe("unknown", Duration::from_millis(300), false);
        let text = text(&registry);
        for line in [
            "# UNIT holdfast_test_request_seconds seconds",
            "holdfast_test_request_seconds_count{operation=\"write\"} 2",
            "holdfast_test_request_seconds_bucket{le=\"0.005\",operation=\"write\"} 1",
            "holdfast_test_request_seconds_count{operation=\"read\"} 0",
            "holdfast_test_request_failures_total{operation=\"write\"} 1",
        ] {
            assert!(text.lines().any(|other| other == line), "no {line} in\n{text}");
        }
        assert_eq!(offences(&registry, "holdfast_test_"), Vec::<String>::new());
        assert!(!text.contains("unknown"));
    }

    #[test]
    fn duplicate_or_undocumented_metrics_are_reported() {
        let mut registry = Registry::default();
        registry.register("holdfast_test_a", "A thing that is counted", Counter::<u64>::default());
        registry.register("holdfast_test_a", "A thing that is counted", Counter::<u64>::default());
        registry.register("other_b", "", Gauge::<i64>::default());
        let offences = offences(&registry, "holdfast_test_");
        assert_eq!(offences.len(), 3, "{offences:?}");
        assert_eq!(super::offences(&Registry::default(), "x").len(), 1);
    }
}
