//! Why a scheduled run has failed.
//!
//! The released rows and messages have only a string for this, which older tools show as it is. So the kind is encoded
//! in the string's first words. They are a stored format: they never change, and only this module knows them.

const REPOSITORY_MISSING: &str = "the target's repository is missing: ";
const HELD: &str = "a decision is needed: ";
const HELD_COMMAND: &str = ". To go on, run: ";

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
    /// Any other failure, in words.
    Other(&'a str),
}

impl<'a> RunError<'a> {
    /// The string that is sent and stored.
    pub fn encode(self) -> String {
        match self {
            Self::RepositoryMissing { details } => format!("{REPOSITORY_MISSING}{details}"),
            Self::Held { sides, command } => format!("{HELD}{sides}{HELD_COMMAND}{command}"),
            Self::Other(text) => text.into(),
        }
    }

    /// Reads what any release has stored.
    pub fn decode(stored: &'a str) -> Self {
        if let Some(details) = stored.strip_prefix(REPOSITORY_MISSING) {
            return Self::RepositoryMissing { details };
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
            (RunError::Other("the target is full"), "the target is full"),
        ] {
            assert_eq!(error.encode(), stored);
            assert_eq!(RunError::decode(stored), error);
        }
    }
}
