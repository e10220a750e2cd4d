//! `holdfast` as the tests run it. Its crates are the simulator's, so they hold the injected bugs, all switched off.
//!
//! Cargo puts an example into a folder of its own. A test run therefore never replaces `target/release/holdfast`, which
//! people install.

use std::process::ExitCode;

fn main() -> ExitCode {
    holdfast_program::main()
}
