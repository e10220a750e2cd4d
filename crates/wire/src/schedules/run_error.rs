//! Why a scheduled run has failed.
//!
//! The released rows and messages have only a string for this, which older tools show as it is. So the kind is encoded
//! in the string's first words. They are a stored format: they never change, and only this module knows them.

const REPOSITORY_MISSING: &str = "the target's repository is missing: ";
const HELD: &str = "a decision is needed: ";
const HELD_COMMAND: &str = ". To go on, run: ";
const PARTIAL: &str = "backup ";
const PARTIAL_FILES: &str = " is partial; replace or remove these files, which are damaged in the volume: ";

/// The error of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunError<'a> {
    /// The target no longer holds the repository that it remembers.
    RepositoryMissing {
        /// What was found there, and the remedy.
        details: &'a str,
    },
    /// The run has stopped at a break in a volume's history, and waits for the operator's decision.
    Held {
        /// What each side of the break has.
        sides: &'a str,
        /// The command that decides.
        command: &'a str,
    },
    /// The run has stored a backup that lacks what is damaged in the volume.
    Partial {
        /// The backup's id.
        backup: &'a str,
        /// The damaged files.
        files: &'a str,
    },
    /// Any other failure, in words.
    Other(&'a str),
}

impl<'a> RunError<'a> {
    /// The string that is sent and stored.
    pub fn encode(self) -> String {
        match self {
            Self::RepositoryMissing { details } => format!("{REPOSITORY_MISSING}{details}"),
            Self::Held { sides, command } => format!("{HELD}{sides}{HELD_COMMAND}{command}"),
            Self::Partial { backup, files } => format!("{PARTIAL}{backup}{PARTIAL_FILES}{files}"),
            Self::Other(text) => text.into(),
        }
    }

    /// Reads what any release has stored.
    pub fn decode(stored: &'a str) -> Self {
        if let Some(details) = stored.strip_prefix(REPOSITORY_MISSING) {
            return Self::RepositoryMissing { details };
        }
        if let Some((backup, files)) = stored.strip_prefix(PARTIAL).and_then(|rest| rest.split_once(PARTIAL_FILES)) {
            return Self::Partial { backup, files };
        }
        match stored.strip_prefix(HELD).and_then(|rest| rest.split_once(HELD_COMMAND)) {
            Some((sides, command)) => Self::Held { sides, command },
            None => Self::Other(stored),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_keeps_its_stored_form() {
        for (error, stored) in [
            (RunError::RepositoryMissing { details: "why" }, "the target's repository is missing: why"),
            (RunError::Held { sides: "a, b", command: "c" }, "a decision is needed: a, b. To go on, run: c"),
            (
                RunError::Partial { backup: "1f", files: "/a" },
                "backup 1f is partial; replace or remove these files, which are damaged in the volume: /a",
            ),
            (RunError::Other("the target is full"), "the target is full"),
        ] {
            assert_eq!(error.encode(), stored);
            assert_eq!(RunError::decode(stored), error);
        }
    }
}
