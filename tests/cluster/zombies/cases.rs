//! The zombie scenarios: how a host is lost, what it held, and why its successor takes over.

use holdfast_tests::report;
use std::time::Duration;

/// What the first host holds exclusively, and loses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Grain {
    /// A volume that no other host has mounted.
    Volume,
    /// A file that no other host has open, on a shared volume.
    File,
}

/// How the first host is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Away {
    /// Its mount's process is stopped.
    Stopped,
    /// It reaches no metadata server.
    NoMetadata,
    /// It reaches no storage node.
    NoStorage,
    /// It reaches no server.
    Alone,
    /// It reaches no metadata server, and its clock runs at half speed, so it trusts its lease for twice as long as the
    /// servers do.
    SlowClock,
}

impl Away {
    /// The host for all mounts that are lost this way. They are isolated together.
    pub(super) fn host(self) -> &'static str {
        match self {
            Self::Stopped => "client",
            Self::NoMetadata | Self::SlowClock => "client-3",
            Self::NoStorage => "client-4",
            Self::Alone => "client-5",
        }
    }

    /// Servers that it does not reach.
    pub(super) fn cut(self) -> Vec<String> {
        let kinds: &[&str] = match self {
            Self::Stopped => &[],
            Self::NoMetadata | Self::SlowClock => &["metadata"],
            Self::NoStorage => &["storage"],
            Self::Alone => &["metadata", "storage"],
        };
        kinds.iter().flat_map(|kind| (1..=3).map(move |n| format!("{kind}-{n}"))).collect()
    }
}

/// Why the second host gets what the first one held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Takeover {
    /// The first host was silent for too long.
    Silence,
    /// The first host is fenced explicitly.
    Fence,
    /// The second host runs a later generation of the same instance.
    Generation,
}

impl Takeover {
    /// The time allowed for a takeover on an idle machine.
    pub(super) fn bound(self) -> Duration {
        match self {
            Self::Silence => Duration::from_secs(12),
            Self::Fence | Self::Generation => Duration::from_millis(500),
        }
    }

    /// The field that names this cause in the leader's log.
    pub(super) fn logged_cause(self) -> &'static str {
        match self {
            Self::Silence => "cause=\"silence\"",
            Self::Fence => "cause=\"fence\"",
            Self::Generation => "cause=\"generation\"",
        }
    }
}

/// One scenario.
#[derive(Clone, Copy, Debug)]
pub(super) struct Case {
    pub(super) grain: Grain,
    pub(super) away: Away,
    pub(super) takeover: Takeover,
}

/// All scenarios: those with silent hosts, and those with hosts that are fenced explicitly.
pub(super) fn all() -> (Vec<Case>, Vec<Case>) {
    let ways = [Away::Stopped, Away::NoMetadata, Away::NoStorage, Away::Alone, Away::SlowClock];
    let (mut silent, mut given_up) = (Vec::new(), Vec::new());
    for (number, away) in ways.into_iter().enumerate() {
        for (at, grain) in [Grain::Volume, Grain::File].into_iter().enumerate() {
            // A host that reaches the metadata servers is not silent, so its successor waits until it is fenced
            // explicitly.
            if away != Away::NoStorage {
                silent.push(Case { grain, away, takeover: Takeover::Silence });
            }
            // A long run has all combinations. A short run pairs each kind of loss with both causes, one on a volume
            // and one on a file.
            let turn = (number + at) % 2;
            for (which, takeover) in [Takeover::Fence, Takeover::Generation].into_iter().enumerate() {
                if report::long() || which == turn {
                    given_up.push(Case { grain, away, takeover });
                }
            }
        }
    }
    (silent, given_up)
}
