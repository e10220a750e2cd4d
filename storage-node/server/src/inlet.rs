//! The way back into the core, for the parts that its owner owns.

use holdfast_storage_core::Input;

/// Takes inputs for the core, from any thread and without waiting.
pub(crate) trait Inlet: Send + Sync {
    /// Queues an input.
    fn send(&self, input: Input);
}
