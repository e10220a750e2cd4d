//! `holdfast` with fault injection (`--fault-plan FILE`), for tests. Built only with the feature `faults`.

use std::process::ExitCode;

fn main() -> ExitCode {
    holdfast_program::main()
}
