//! Consistency checkers for histories.
//!
//! * [`mod@linearizable`] searches for an order of the calls that both the model and real time allow.
//! * [`ordered`] checks the order that the service itself reports against real time.
//! * [`register`] is the model of a register. A map of registers is checked key by key.
//! * [`sections`] checks what the holders of a lock have read and written.

pub mod linearizable;
pub mod ordered;
pub mod register;
pub mod sections;

pub use linearizable::{Effect, Model, Verdict, linearizable, linearizable_by_key};
pub use ordered::{OrderError, Place, order_respects_real_time};
pub use register::{Register, RegisterInput, RegisterOutput};
pub use sections::{Section, sections_are_serial};
