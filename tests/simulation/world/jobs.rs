//! Jobs: small applications whose programs run on several hosts while some of those fall silent.
//!
//! Random calls on shared names conflict so often that a fenced mount almost never resumes. A job shares its files as
//! real programs do, and knows what they must hold in the end. Each is one `async` function: it makes its files, starts
//! its programs, waits for the end of the round, and checks the result. `run/pauses.rs` directs the rounds.

mod churn;
mod crash;
mod log;
pub(crate) mod process;
mod relay;
mod rival;
pub(crate) mod round;
pub(crate) mod runner;
mod scratch;
mod sections;
mod spool;
mod succession;
mod takeover;
mod visit;

use holdfast_types::InodeId;
use process::{Exit, Process};

/// A kind of job. Each has a module of that name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Job {
    Sections,
    Visit,
    Rival,
    Log,
    Spool,
    Scratch,
    Takeover,
    Relay,
    Churn,
    Succession,
    Crash,
}

impl Job {
    /// The kinds to draw from. Those with many variants appear more often. The others have rounds of their own.
    pub(crate) const WEIGHTED: &[Self] = &[
        Self::Sections,
        Self::Sections,
        Self::Sections,
        Self::Sections,
        Self::Log,
        Self::Log,
        Self::Log,
        Self::Spool,
        Self::Spool,
        Self::Scratch,
        Self::Takeover,
        Self::Takeover,
        Self::Relay,
        Self::Relay,
        Self::Churn,
    ];

    /// Whether no host replaces another in this job, so that a silent mount must come back with all its changes. A
    /// succession says itself when that ends, in [`round::Round::is_contested`].
    pub(crate) fn is_harmless(self) -> bool {
        match self {
            Self::Log | Self::Spool | Self::Scratch | Self::Succession | Self::Crash => true,
            Self::Sections | Self::Visit | Self::Rival | Self::Takeover | Self::Relay | Self::Churn => false,
        }
    }

    /// Runs the job in a new directory.
    pub(crate) async fn run(self, process: &mut Process) -> Exit<()> {
        let name = format!("job{}", process.round.next_number());
        let directory = process.mkdir(InodeId::ROOT, &name).await?;
        match self {
            Self::Sections => sections::run(process, directory).await,
            Self::Visit => visit::run(process, directory).await,
            Self::Rival => rival::run(process, directory).await,
            Self::Log => log::run(process, directory).await,
            Self::Spool => spool::run(process, directory).await,
            Self::Scratch => scratch::run(process, directory).await,
            Self::Takeover => takeover::run(process, directory).await,
            Self::Relay => relay::run(process, directory).await,
            Self::Churn => churn::run(process, directory).await,
            Self::Succession => succession::run(process, directory).await,
            Self::Crash => crash::run(process, directory).await,
        }
    }
}
