//! The unit tests that notice the removal of a [probed check](holdfast_types::probes) which the seeds may miss.
//!
//! `cargo xtask sim --removals` runs such a test without its check, and expects it to fail.

/// Each check, with a test in the same crate.
pub const UNIT_TESTS: &[(&str, &str)] = &[];
