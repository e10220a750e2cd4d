//! The order in which the mount's changes become durable. [`crate::order`] has the rules.
//!
//! | module | job |
//! | --- | --- |
//! | [`order`] | keeps calls, flushes and closes in that order |
//! | [`barriers`] | makes writes safe before an unlock, a removal or a rename takes effect |
//! | [`stage`] | stores small files before their creates or truncations commit |
//! | [`sync`] | `fsync`, the sync of the mount, and the reports of lost writes |

pub(super) mod barriers;
pub(super) mod order;
pub(super) mod stage;
pub(crate) mod sync;
