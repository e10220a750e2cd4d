//! How a server's process was started, so that a finding can say how to start it again. Protocol level 3.
//!
//! No decision of the cluster depends on it, and it is not in the Raft log.

use crate::authority::Holder;
use serde::{Deserialize, Serialize};

/// The most bytes in all texts of a [`Launch`]: two paths of the greatest length, and their options.
const TEXT_BYTES_MAX: usize = 8300;
/// The most options of a [`Launch::Command`].
const OPTIONS_MAX: usize = 16;

/// What started a server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Launch {
    /// A person, a script or a container ran `holdfast metadata` or `holdfast storage`.
    Command {
        /// The words that follow, with absolute paths.
        options: Vec<String>,
    },
    /// systemd ran it as the main process of a service.
    Unit {
        /// The unit, such as `holdfast-storage@3.service`.
        name: String,
        /// Whether a user's service manager runs the unit, instead of the system's.
        is_users: bool,
    },
}

impl Launch {
    /// Whether it is short, and can be typed: it has no control character.
    pub fn is_printable(&self) -> bool {
        let texts = match self {
            Self::Command { options } => options.as_slice(),
            Self::Unit { name, .. } => std::slice::from_ref(name),
        };
        let is_short = texts.len() <= OPTIONS_MAX && texts.iter().map(String::len).sum::<usize>() <= TEXT_BYTES_MAX;
        is_short && !texts.iter().any(|text| text.contains(char::is_control))
    }
}

/// One server's last known launch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Launched {
    pub server: Holder,
    /// What started it.
    pub launch: Launch,
    /// Orders the launches of this server: about the time of the start, in milliseconds since 1970.
    pub stamp: u64,
}
