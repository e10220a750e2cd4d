//! Finds the signals for which the kernel sends no `INTERRUPT`.
//!
//! It sends none if the signal arrives before the request is copied to a ring, and it cannot repeat one that the
//! previous worker has read. The caller could then not even be killed. So each request that waits is checked once.

use crate::device::abi::op;
use crate::device::decode::Header;

/// Whether a signal has interrupted the caller of a request that has waited for a while.
pub(super) fn is_interrupted(request: &Header) -> bool {
    let thread = request.caller.pid;
    thread != 0
        && std::fs::read(format!("/proc/{thread}/status"))
            .is_ok_and(|status| shows_interruption(&String::from_utf8_lossy(&status), request.opcode))
}

/// A caller sleeps interruptibly until its first signal, and uninterruptibly afterwards.
fn shows_interruption(status: &str, opcode: u32) -> bool {
    let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default().trim();
    let set = |name: &str| u64::from_str_radix(field(name), 16).unwrap_or(0);
    let has_signal = (set("SigPnd:") | set("ShdPnd:")) & !set("SigBlk:") != 0;
    match field("State:").chars().next() {
        // A read or write may be a background request, whose caller waits for a page.
        Some('D') => has_signal || !matches!(opcode, op::READ | op::WRITE),
        Some('R') => has_signal,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_uninterruptible_caller_was_interrupted_unless_it_waits_for_a_page() {
        let shows = |state: &str, pending: u64, opcode: u32| {
            let status = format!("State:\t{state}\nSigPnd:\t0\nShdPnd:\t{pending:016x}\nSigBlk:\t0000000000000002\n");
            shows_interruption(&status, opcode)
        };
        assert!(shows("D (disk sleep)", 0, op::SETLKW), "another thread may have taken the signal");
        assert!(shows("D (disk sleep)", 0x100, op::READ));
        assert!(shows("R (running)", 0x100, op::SETLKW));
        assert!(!shows("D (disk sleep)", 0, op::READ));
        assert!(!shows("D (disk sleep)", 2, op::WRITE), "the signal is blocked");
        assert!(!shows("S (sleeping)", 0x100, op::SETLKW), "the signal is for another thread");
    }
}
