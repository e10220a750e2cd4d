//! The tables whose rows are all held in memory.

use super::{absence, answer, held, kept, level, mark, overwrites, session, taking, versions, volume};

/// Tables whose rows are held in memory.
pub(crate) const HOT: &[u8] = &[
    volume::VOLUME,
    volume::DROPPED,
    session::SESSION,
    session::SQUASHED,
    session::ENDED,
    session::ENDED_FLOOR,
    answer::ANSWERS,
    mark::SHORT_OF_ROOM,
    level::LEVEL,
    absence::ABSENCE,
    kept::KEPT,
    taking::CONDUCT,
    held::MOUNT,
    overwrites::DECLARED,
    versions::MEMBER,
];

/// Whether a key is of a hot table.
pub(crate) fn is_hot(key: &[u8]) -> bool {
    key.first().is_some_and(|first| HOT.contains(first))
}
