//! Classifies a failure of `holdfast mount`, for the plugins that run it.
//!
//! Its exit status is the same for every error, and released. So the cause is only in its output, which is read here.

/// Why `holdfast mount` has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MountFailure {
    /// A mount option is invalid, so a retry is useless.
    InvalidOption,
    /// Any other cause.
    Other,
}

impl MountFailure {
    /// Reads the command's standard error.
    pub fn of_output(output: &str) -> Self {
        if output.contains("mount option") { Self::InvalidOption } else { Self::Other }
    }
}
