//! The tiers of `cargo xtask test`. The first tier and the rest have no test in common, and together they are `--full`.

/// How much of each suite runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tier {
    /// All unit tests, and tests of each promise and plugin. The profile `first` of `.config/nextest.toml` lists them.
    First,
    /// What [`Tier::Full`] adds to the first tier. CI runs it after that tier.
    Rest,
    /// Every test, and the linters.
    Full,
    /// Every test in its full size and with its time bounds, one at a time.
    Long,
}

/// These tests build an earlier release, which takes as long as the whole first tier.
const ONLY_LONG: &str = "test(/^rolling_upgrade::/)";

impl Tier {
    /// The tier that a flag of the command line selects.
    pub fn of_flag(flag: &str) -> Option<Self> {
        match flag {
            "--quick" => Some(Self::First),
            "--rest" => Some(Self::Rest),
            "--full" => Some(Self::Full),
            "--long" => Some(Self::Long),
            _ => None,
        }
    }

    /// Whether it includes the first tier.
    pub fn has_first(self) -> bool {
        self != Self::Rest
    }

    /// Whether it includes what `--full` adds to the first tier.
    pub fn has_rest(self) -> bool {
        self != Self::First
    }

    /// Its profile in `.config/nextest.toml`.
    pub fn profile(self) -> &'static str {
        match self {
            Self::First | Self::Rest => "first",
            Self::Full => "default",
            Self::Long => "long",
        }
    }

    /// Its tests in nextest's filter language, where `default()` stands for the list in its profile.
    pub fn filter(self) -> String {
        match self {
            Self::First => "default()".to_owned(),
            Self::Rest => format!("all() - {ONLY_LONG} - default()"),
            Self::Full => format!("all() - {ONLY_LONG}"),
            Self::Long => "all()".to_owned(),
        }
    }
}
