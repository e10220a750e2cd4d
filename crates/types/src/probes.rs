//! Code probes: marks on the safety checks of the cores, which show whether the simulator's seeds reach them.
//!
//! A check that never refuses or delays anything could be deleted without failing a seed. `cargo xtask sim --probes`
//! lists such checks. No decision reads a probe, and without the feature `injected-bugs` the compiler removes them all.

use std::cell::RefCell;
use std::collections::BTreeSet;

/// Whether this build records probes.
pub const ENABLED: bool = cfg!(feature = "injected-bugs");

thread_local! {
    /// A simulated cluster runs in one thread. The set is bounded by the number of probes in the source.
    static FIRED: RefCell<BTreeSet<&'static str>> = const { RefCell::new(BTreeSet::new()) };
}

/// Records that a safety check has refused or delayed something: `probe!("name")`, or `probe!("name", condition)`.
///
/// The name must be unique. The condition must have no side effect, because the product does not evaluate it.
#[macro_export]
macro_rules! probe {
    ($name:literal $(, $condition:expr)?) => {
        if $crate::probes::ENABLED $(&& $condition)? {
            $crate::probes::fire($name);
        }
    };
}

/// Records a probe. Use [`probe!`](crate::probe), which the simulator looks for in the source.
pub fn fire(name: &'static str) {
    FIRED.with_borrow_mut(|fired| fired.insert(name));
}

/// The probes that have fired in this thread since the last call.
pub fn take() -> BTreeSet<&'static str> {
    FIRED.take()
}
