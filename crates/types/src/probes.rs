//! Probed checks: safety checks of the cores that a test build can count, and switch off by name.
//!
//! `cargo xtask sim --probes` lists the checks that the seeds reach, and `cargo xtask sim --removals` those whose removal
//! a seed notices. Without the feature `injected-bugs`, a check is its condition and nothing else.

use std::cell::RefCell;
use std::collections::BTreeMap;

/// Whether this build probes its checks.
pub const ENABLED: bool = cfg!(feature = "injected-bugs");

/// The environment variable that names the check which a test build leaves out. It applies to any test program.
pub const OFF_VARIABLE: &str = "HOLDFAST_CHECK_OFF";

/// How often each check has fired.
pub type Fired = BTreeMap<&'static str, u64>;

thread_local! {
    /// A simulated cluster runs in one thread. The map is bounded by the number of checks in the source.
    static FIRED: RefCell<Option<Fired>> = const { RefCell::new(None) };
}

/// A safety check: `if check!("name", is_unsafe) { refuse }`. Its value is the condition, or `false` if the check is
/// switched off. `check!("name")` has the condition `true`, for use after a pattern.
///
/// The name must be unique, and says what the check enforces. The condition is true when the core must refuse, wait or
/// repair. Place the check so that `false` lets the unsafe step go ahead, as if the check had never been written.
#[macro_export]
macro_rules! check {
    ($name:literal) => {
        (!$crate::probes::ENABLED || $crate::probes::fire($name))
    };
    ($name:literal, $condition:expr $(,)?) => {
        ($condition && $crate::check!($name))
    };
}

/// Counts a check whose condition holds, and returns whether it is switched on. Use [`check!`](crate::check), which the
/// simulator looks for in the source.
pub fn fire(name: &'static str) -> bool {
    FIRED.with_borrow_mut(|fired| {
        if let Some(fired) = fired {
            *fired.entry(name).or_default() += 1;
        }
    });
    switched_off() != Some(name)
}

#[cfg(feature = "injected-bugs")]
#[expect(clippy::disallowed_methods, reason = "only a test build has this switch, which is constant in a process")]
fn switched_off() -> Option<&'static str> {
    static OFF: std::sync::LazyLock<Option<String>> = std::sync::LazyLock::new(|| std::env::var(OFF_VARIABLE).ok());
    OFF.as_deref()
}

/// The product has no switch, and so reads no environment.
#[cfg(not(feature = "injected-bugs"))]
fn switched_off() -> Option<&'static str> {
    None
}

/// Runs `work`, and counts the checks that fire in this thread meanwhile.
pub fn count<T>(work: impl FnOnce() -> T) -> (T, Fired) {
    FIRED.set(Some(Fired::new()));
    let result = work();
    (result, FIRED.take().unwrap_or_default())
}
