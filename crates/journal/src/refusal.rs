//! Why the kernel does not offer io_uring to this process.

use std::fmt;
use std::io;

/// The reason why io_uring is unavailable. Its message names the remedy.
#[derive(Debug)]
pub enum Refusal {
    /// One of its system calls failed.
    Setup(io::Error),
    /// The kernel does not support the named operation.
    Missing(&'static str),
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Setup(error) => explain(f, error, switch()),
            Self::Missing(operation) => {
                write!(f, "this kernel's io_uring does not support {operation}; use Linux 5.6 or later")
            }
        }
    }
}

pub(crate) fn explain(f: &mut impl fmt::Write, error: &io::Error, switch: Option<u8>) -> fmt::Result {
    match (error.kind(), switch) {
        (io::ErrorKind::PermissionDenied, Some(state @ (1 | 2))) => write!(
            f,
            "kernel.io_uring_disabled is {state} on this host; allow it with: sysctl -w kernel.io_uring_disabled=0"
        ),
        (io::ErrorKind::PermissionDenied, _) => write!(
            f,
            "a seccomp profile forbids it, as the default profiles of Docker and containerd do; run the container with a profile that allows \
             io_uring_setup, io_uring_enter and io_uring_register (docker run --security-opt seccomp=PROFILE.json; in Kubernetes \
             securityContext.seccompProfile)"
        ),
        (io::ErrorKind::Unsupported, _) => write!(
            f,
            "this host has no io_uring: the kernel is older than 5.1 or built without it, or the process runs in a sandbox such as gVisor; \
             run on Linux 5.6 or later under runc"
        ),
        (io::ErrorKind::OutOfMemory, _) => {
            write!(f, "the locked-memory limit is too low; raise it (LimitMEMLOCK= of a unit, ulimit -l)")
        }
        _ => write!(f, "io_uring_setup: {error}"),
    }
}

/// Reads `kernel.io_uring_disabled` (Linux 6.6 and later): 0 allows all users, 1 only one group, 2 none.
fn switch() -> Option<u8> {
    std::fs::read_to_string("/proc/sys/kernel/io_uring_disabled").ok()?.trim().parse().ok()
}
