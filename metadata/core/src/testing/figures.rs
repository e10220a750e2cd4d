//! Prints the figures of the tests at scale (benches/README.md). The CI page shows those of the long runs.

use std::io::Write as _;

/// Whether tests run at full size (`cargo xtask test --long`).
pub(crate) fn is_long() -> bool {
    std::env::var_os("HOLDFAST_TEST_LONG").is_some()
}

/// Prints a figure.
pub(crate) fn figure(text: &str) {
    if is_long() {
        // Not `println!`, whose output the test runner hides when a test passes.
        let _ = writeln!(std::io::stdout(), "NOTE {text}");
    } else {
        println!("{text}");
    }
}
