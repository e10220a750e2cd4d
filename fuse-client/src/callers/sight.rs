//! Tests what this kernel lets the mount see of other processes, and says what is weaker without it.

use super::source::{Source, Thread};
use super::{stack, status};

/// The bit of `CAP_SYS_PTRACE` in a capability set.
const TRACE_CAPABILITY: u64 = 1 << 19;

/// How much the mount can read of the callers in its PID namespace. Each level includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Sight {
    Nothing,
    Status,
    SystemCalls,
    Stacks,
}

impl Sight {
    /// Tries the parent process. A process may always trace itself, even under Yama.
    pub fn probe(source: &dyn Source) -> Self {
        let Some(own) = source.read("self/status").filter(|_| is_of_own_namespace(source)) else {
            return Self::Nothing;
        };
        // The first process of a PID namespace has no parent there.
        let id = status::parent(&own).filter(|parent| *parent != 0).unwrap_or_else(std::process::id);
        let parent = Thread { source, id };
        let may_trace = status::bits(&own, "CapEff:").is_some_and(|set| set & TRACE_CAPABILITY != 0);
        if !may_trace || parent.read("syscall").is_none() {
            Self::Status
        } else if parent.read("stack").is_none() || source.has_functions(&stack::FUNCTIONS) == Some(false) {
            Self::SystemCalls
        } else {
            Self::Stacks
        }
    }

    /// What the mount cannot do at this level, why, and what follows.
    pub fn weaknesses(self) -> impl Iterator<Item = &'static str> {
        let all = [
            (
                Self::Status,
                "cannot see its callers, because /proc is missing or shows another PID namespace: it does not know their \
                 groups, capabilities and signals",
            ),
            (
                Self::SystemCalls,
                "cannot read every caller's system call, which takes CAP_SYS_PTRACE and a kernel.yama.ptrace_scope below \
                 3: below feature level 6, another host's append can land inside a long one",
            ),
            (
                Self::Stacks,
                "cannot read its callers' kernel stacks, or does not know this kernel's functions: on a shared volume \
                 the kernel caches less",
            ),
        ];
        all.into_iter().filter(move |(needed, _)| self < *needed).map(|(_, weakness)| weakness)
    }
}

/// Whether `/proc` numbers threads as requests do. Otherwise a caller's id would name some other thread there.
pub fn is_of_own_namespace(source: &dyn Source) -> bool {
    source.link("self") == Some(std::process::id().to_string())
}
