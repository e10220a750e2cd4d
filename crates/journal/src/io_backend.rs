//! Chooses between io_uring and plain system calls, by probing the kernel.
//!
//! Most containers forbid io_uring (Docker's and containerd's seccomp profiles, gVisor), so `auto` falls back without
//! an error. If the configuration requires io_uring and it is unavailable, the error names the remedy.

pub use crate::refusal::Refusal;
use crate::uring::Ring;
use holdfast_types::fault::FaultKind;
use serde::{Deserialize, Serialize};

/// The configured I/O backend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IoChoice {
    /// io_uring where it works, threads elsewhere.
    #[default]
    Auto,
    /// io_uring; fail to start without it.
    IoUring,
    /// Threads, without probing for io_uring.
    Threads,
}

impl IoChoice {
    /// Whether this is the default choice.
    pub fn is_auto(&self) -> bool {
        *self == Self::Auto
    }
}

/// The I/O backend that a directory uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IoBackend {
    /// Batches go through an io_uring.
    IoUring,
    /// Plain system calls on the calling thread.
    Threads,
}

impl IoBackend {
    /// All backends, for a metric with one series for each.
    pub const ALL: [Self; 2] = [Self::IoUring, Self::Threads];

    /// Returns the name used in the configuration and in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::IoUring => "io_uring",
            Self::Threads => "threads",
        }
    }
}

/// The configuration requires io_uring, but it is unavailable.
#[derive(Debug, thiserror::Error)]
#[error("io = \"io_uring\" is not available: {0}; or set io = \"auto\" to fall back to threads")]
pub struct IoUnavailable(Refusal);

impl IoUnavailable {
    /// The system call that failed. A lack of memory does not count: it means a limit that only the operator can raise.
    pub fn fault_kind(&self) -> FaultKind {
        match &self.0 {
            Refusal::Setup(error) if error.kind() != std::io::ErrorKind::OutOfMemory => FaultKind::of(error),
            Refusal::Setup(_) | Refusal::Missing(_) => FaultKind::Other,
        }
    }
}

/// The result of [`choose`].
#[derive(Debug)]
pub struct Chosen {
    /// The backend to use.
    pub backend: IoBackend,
    /// Why io_uring is not used, if it was probed and failed.
    pub refusal: Option<Refusal>,
}

/// Resolves the configured choice to a backend, probing io_uring if needed.
///
/// # Errors
/// [`IoUnavailable`] if io_uring is required but does not work.
pub fn choose(choice: IoChoice) -> Result<Chosen, IoUnavailable> {
    choose_by(choice, Ring::probe)
}

fn choose_by(choice: IoChoice, probe: impl FnOnce() -> Result<(), Refusal>) -> Result<Chosen, IoUnavailable> {
    if choice == IoChoice::Threads {
        return Ok(Chosen { backend: IoBackend::Threads, refusal: None });
    }
    match (probe(), choice) {
        (Ok(()), _) => Ok(Chosen { backend: IoBackend::IoUring, refusal: None }),
        (Err(refusal), IoChoice::IoUring) => Err(IoUnavailable(refusal)),
        (Err(refusal), _) => Ok(Chosen { backend: IoBackend::Threads, refusal: Some(refusal) }),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::contract;
    use crate::refusal::explain;
    use rustix::io::Errno;
    use seccompiler::{BpfProgram, SeccompAction, SeccompFilter};
    use std::collections::BTreeMap;

    fn refused(errno: Errno) -> Refusal {
        Refusal::Setup(errno.into())
    }

    fn explained(errno: Errno, switch: Option<u8>) -> String {
        let mut text = String::new();
        explain(&mut text, &errno.into(), switch).expect("a string takes everything");
        text
    }

    #[test]
    fn only_auto_falls_back() {
        let chosen = choose_by(IoChoice::Auto, || Ok(())).expect("works");
        assert_eq!((chosen.backend, chosen.refusal.is_none()), (IoBackend::IoUring, true));
        for errno in [Errno::PERM, Errno::NOSYS, Errno::NOMEM, Errno::INVAL] {
            let chosen = choose_by(IoChoice::Auto, || Err(refused(errno))).expect("falls back");
            assert_eq!((chosen.backend, chosen.refusal.is_some()), (IoBackend::Threads, true));
            assert!(choose_by(IoChoice::IoUring, || Err(refused(errno))).is_err());
        }
        let chosen = choose_by(IoChoice::Threads, || panic!("not tried")).expect("threads");
        assert_eq!((chosen.backend, chosen.refusal.is_none()), (IoBackend::Threads, true));
    }

    #[test]
    fn each_refusal_names_its_remedy() {
        for (errno, switch, remedy) in [
            (Errno::PERM, Some(2), "sysctl -w kernel.io_uring_disabled=0"),
            (Errno::PERM, Some(1), "sysctl -w kernel.io_uring_disabled=0"),
            (Errno::PERM, Some(0), "--security-opt seccomp=PROFILE.json"),
            (Errno::ACCESS, None, "securityContext.seccompProfile"),
            (Errno::NOSYS, Some(0), "gVisor"),
            (Errno::NOMEM, None, "LimitMEMLOCK="),
        ] {
            let text = explained(errno, switch);
            assert!(text.contains(remedy), "{errno}: {text}");
        }
        assert!(Refusal::Missing("READ").to_string().contains("Linux 5.6"));
        let error = choose_by(IoChoice::IoUring, || Err(refused(Errno::NOSYS))).expect_err("asked for by name");
        assert!(error.to_string().contains("gVisor") && error.to_string().contains("set io = \"auto\""), "{error}");
    }

    /// Runs `work` on a new thread whose seccomp filter fails `calls` with `errno`, as a container's does.
    pub(crate) fn under_a_filter<T: Send>(calls: &[libc::c_long], errno: Errno, work: impl FnOnce() -> T + Send) -> T {
        let rules: BTreeMap<i64, Vec<_>> = calls.iter().map(|&call| (call, Vec::new())).collect();
        let action = SeccompAction::Errno(errno.raw_os_error() as u32);
        let arch = std::env::consts::ARCH.try_into().expect("a known machine");
        let filter = SeccompFilter::new(rules, SeccompAction::Allow, action, arch).expect("a filter");
        let program: BpfProgram = filter.try_into().expect("compiles");
        std::thread::scope(|scope| {
            let thread = scope.spawn(move || {
                seccompiler::apply_filter(&program).expect("a thread may forbid itself calls");
                work()
            });
            thread.join().expect("no panic")
        })
    }

    #[test]
    fn seccomp_filter_causes_fallback_and_names_the_remedy() {
        let every = [libc::SYS_io_uring_setup, libc::SYS_io_uring_enter, libc::SYS_io_uring_register];
        // Docker's profile; two profiles that allow only some of the three calls; gVisor.
        for (calls, errno, remedy) in [
            (&every[..], Errno::PERM, "seccomp"),
            (&every[1..2], Errno::PERM, "seccomp"),
            (&every[2..], Errno::PERM, "seccomp"),
            (&every[..], Errno::NOSYS, "gVisor"),
        ] {
            under_a_filter(calls, errno, || {
                let chosen = choose(IoChoice::Auto).expect("auto never fails");
                assert_eq!(chosen.backend, IoBackend::Threads);
                let refusal = chosen.refusal.expect("tried").to_string();
                assert!(refusal.contains(remedy), "{refusal}");
                let error = choose(IoChoice::IoUring).expect_err("asked for by name").to_string();
                assert!(error.contains(remedy), "{error}");
                contract::directory(chosen.backend);
                // Even after a successful probe, operations that the ring refuses fall back to plain system calls.
                contract::directory(IoBackend::IoUring);
            });
        }
    }
}
