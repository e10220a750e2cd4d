//! A disk as placement sees it: its state and its failure domains.

use holdfast_types::{DiskId, NodeId};

/// A node and disk, without the incarnation.
pub(crate) type Place = (NodeId, DiskId);

/// The labels that name failure domains, narrowest first. Unlabelled nodes share one domain, except that each is its
/// own host.
const LABELS: [&str; 3] = ["host", "rack", "zone"];
/// The number of failure domain levels.
pub(crate) const LEVELS: usize = LABELS.len();

/// A disk's placement state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PlacementState {
    /// It keeps its groups and accepts more.
    In,
    /// It keeps its groups but accepts none for now, for example because it is briefly silent or nearly full.
    Keeps,
    /// It is being drained, and serves until it is empty.
    Draining,
    /// It is considered lost.
    Out,
}

/// A disk, as placement sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Disk {
    pub(crate) place: Place,
    /// Total bytes.
    pub(crate) capacity: u64,
    pub(crate) stand: PlacementState,
    /// The node's labels.
    pub(crate) labels: Vec<(String, String)>,
    /// The replacement node that should receive its homes, if any.
    pub(crate) heir: Option<NodeId>,
}

/// Whether a disk gets a share of the homes.
pub(crate) fn counts(disk: &Disk) -> bool {
    matches!(disk.stand, PlacementState::In | PlacementState::Keeps) && disk.capacity > 0
}

/// A disk's domain.
pub(super) fn domain(disk: &Disk, level: usize) -> Vec<String> {
    named_domain(&disk.labels, level).unwrap_or_else(|| {
        let own = if level == 0 { format!("node {}", disk.place.0.0) } else { String::new() };
        within_wider(own, &disk.labels, level)
    })
}

/// The failure domain that a node's labels name at `level`, if any.
pub(crate) fn named_domain(labels: &[(String, String)], level: usize) -> Option<Vec<String>> {
    label(labels, LABELS[level]).map(|own| within_wider(own.to_owned(), labels, level))
}

/// Qualifies a domain with all wider ones, because racks in two zones may have the same name.
pub(super) fn within_wider(own: String, labels: &[(String, String)], level: usize) -> Vec<String> {
    let wider = LABELS[level + 1..].iter().map(|key| label(labels, key).unwrap_or_default().to_owned());
    std::iter::once(own).chain(wider).collect()
}

fn label<'a>(labels: &'a [(String, String)], key: &str) -> Option<&'a str> {
    labels.iter().find(|(name, _)| name == key).map(|(_, value)| value.as_str())
}

/// A deterministic pseudo-random number in 0..1, used to break ties.
pub(crate) fn noise(seed: u64, more: u64) -> f64 {
    use holdfast_types::prng::mix;
    (mix(seed ^ mix(more)) >> 11) as f64 / (1u64 << 53) as f64
}
