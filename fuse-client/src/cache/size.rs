//! What the kernel may believe a file's size to be. It starts each append there, and does not ask the mount first.
//!
//! The mount cannot know the size exactly, because the kernel ignores a reply with attributes that another reply or an
//! invalidation has overtaken.

/// Bounds on the kernel's size of one file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KernelSize {
    least: u64,
    /// Like `least`, but raised only under the inode's lock. A reply to `SETATTR` can undo a notification.
    floor: u64,
    /// It never falls, so that a notification in flight cannot exceed it.
    most: u64,
    /// The size in the last reply, or a larger one that it may have been raised to since.
    latest: u64,
    /// It may be another value than `least` and `latest`.
    is_vague: bool,
    /// Counts the times that it may have fallen.
    falls: u32,
    /// The least and the most that it may have fallen from without the inode's lock. A call in progress may have read those.
    fell_from: Option<(u64, u64)>,
}

impl KernelSize {
    /// The bounds for an inode that the kernel has from a previous worker.
    pub(super) const UNKNOWN: Self =
        Self { least: 0, floor: 0, most: u64::MAX, latest: 0, is_vague: true, falls: 0, fell_from: None };

    pub(super) fn exactly(size: u64) -> Self {
        Self { least: size, floor: size, most: size, latest: size, is_vague: false, falls: 0, fell_from: None }
    }

    /// The kernel may or may not take this size.
    pub(super) fn told(&mut self, size: u64) {
        let least = self.least.min(size);
        let is_vague = self.is_vague || [self.least, self.latest].iter().any(|old| ![least, size].contains(old));
        if size < self.latest {
            self.falls = self.falls.wrapping_add(1);
            let (low, high) = self.fell_from.unwrap_or((self.latest, self.latest));
            self.fell_from = Some((low.min(self.latest), high.max(self.latest)));
        }
        *self = Self { least, floor: self.floor.min(size), most: self.most.max(size), latest: size, is_vague, ..*self };
    }

    /// The kernel may or may not raise its size to `end`.
    pub(super) fn may_rise(&mut self, end: u64) {
        self.is_vague |= end > self.least && end < self.latest;
        self.told(self.latest.max(end));
    }

    /// The kernel takes this size, under the inode's lock.
    pub(super) fn set(&mut self, size: u64) {
        self.told(size);
        (self.least, self.floor, self.is_vague, self.fell_from) = (size, size, false, None);
    }

    /// The kernel raises its size to at least `end`.
    pub(super) fn raised(&mut self, end: u64) {
        self.floor = self.floor.max(end);
        self.fell_from = None;
        self.is_vague &= end < self.most;
        (self.least, self.latest, self.most) = (self.least.max(end), self.latest.max(end), self.most.max(end));
    }

    /// The kernel has had at least this size since the bounds were as `before`, unless it was never sent that size or
    /// may have fallen meanwhile.
    pub(super) fn confirm(&mut self, size: u64, before: Self) {
        if self.falls == before.falls && size <= self.latest {
            let floor = self.floor;
            self.raised(size);
            self.floor = floor;
        }
    }

    /// The kernel has shown this size. That is still its size unless it has been told another since `before`.
    pub(super) fn found(&mut self, size: u64, before: Self) {
        if *self == before || self.latest == size {
            self.told(size);
            (self.least, self.is_vague) = (size, false);
        }
    }

    /// Returns whether a call in progress may have read this size before it fell. The next call has not.
    pub(super) fn take_fall(&mut self, size: u64) -> bool {
        let has_fallen = self.has_fallen_from(size);
        self.fell_from.take_if(|_| has_fallen).is_some()
    }

    fn has_fallen_from(self, size: u64) -> bool {
        self.fell_from.is_some_and(|(low, high)| (low..=high).contains(&size))
    }

    /// Whether one of the sizes of [`Self::may_be_exactly`] is above this one.
    pub fn may_exceed(self, size: u64) -> bool {
        self.latest > size || (self.is_vague && self.most > size)
    }

    /// Like [`Self::may_be`], but leaves out the offsets between the bounds if the kernel was given none of them.
    pub fn may_be_exactly(self, offset: u64) -> bool {
        [self.least, self.latest].contains(&offset)
            || self.has_fallen_from(offset)
            || (self.is_vague && self.may_be(offset))
    }

    /// Whether the kernel may have chosen this offset for an append.
    pub fn may_be(self, offset: u64) -> bool {
        (self.least..=self.most).contains(&offset)
    }

    /// Whether no append starts at this offset, even if the kernel has missed a notification.
    pub fn rules_out(self, offset: u64) -> bool {
        !(self.floor..=self.most).contains(&offset)
    }

    /// The least size that the kernel may have.
    pub fn least(self) -> u64 {
        self.least
    }

    /// Whether the kernel's size may be less than this.
    pub fn may_be_below(self, size: u64) -> bool {
        self.least < size
    }

    /// Whether the kernel's size may be more than this.
    pub fn may_be_above(self, size: u64) -> bool {
        self.most > size
    }

    /// Whether this is the largest size that the kernel has been given, as its size nearly always is.
    pub fn is_largest(self, size: u64) -> bool {
        size == self.most
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, Copy, Debug)]
    enum Event {
        ReplyIgnored,
        ReplyApplied,
        Set,
        Raised,
    }

    /// Tries every sequence of four events, with every choice of the replies that the kernel ignores.
    #[test]
    fn the_bounds_hold_whichever_replies_the_kernel_ignores() {
        const KINDS: [Event; 4] = [Event::ReplyIgnored, Event::ReplyApplied, Event::Set, Event::Raised];
        const EVENTS: u64 = 4 * 3;
        for mut sequence in 0..EVENTS.pow(4) {
            let (mut bounds, mut kernel) = (KernelSize::exactly(10), 10);
            for _ in 0..4 {
                let (event, size) = (KINDS[(sequence % 4) as usize], sequence / 4 % 3 * 10);
                sequence /= EVENTS;
                match event {
                    Event::ReplyIgnored | Event::ReplyApplied => bounds.told(size),
                    Event::Set => bounds.set(size),
                    Event::Raised => bounds.raised(size),
                }
                kernel = match event {
                    Event::ReplyIgnored => kernel,
                    Event::ReplyApplied | Event::Set => size,
                    Event::Raised => kernel.max(size),
                };
                assert!(
                    bounds.may_be(kernel) && bounds.may_be_exactly(kernel),
                    "{bounds:?} excludes {kernel} after {event:?}"
                );
            }
        }
    }

    #[test]
    fn a_truncation_outdates_a_size_that_is_being_confirmed() {
        for (told, is_confirmed) in [(200, true), (150, false)] {
            let before = KernelSize::exactly(100);
            let mut bounds = before;
            bounds.may_rise(200);
            bounds.told(told);
            bounds.confirm(200, before);
            assert_eq!(bounds.may_be(150), !is_confirmed);
        }
    }

    #[test]
    fn only_a_call_under_the_inodes_lock_rules_a_lower_offset_out() {
        let before = KernelSize::exactly(100);
        let mut bounds = before;
        bounds.confirm(200, before);
        assert!(bounds.may_be_exactly(100), "the kernel has not been sent that size");
        bounds.may_rise(200);
        bounds.confirm(200, before);
        assert_eq!([99, 100, 200, 201].map(|offset| bounds.rules_out(offset)), [true, false, false, true]);
        bounds.raised(200);
        assert!(bounds.rules_out(100));
    }

    #[test]
    fn a_size_that_has_fallen_beside_a_call_counts_for_one_write() {
        let mut bounds = KernelSize::exactly(100);
        bounds.told(0);
        bounds.found(0, bounds);
        assert!(bounds.may_be_exactly(100) && !bounds.take_fall(50));
        assert!(bounds.take_fall(100) && !bounds.take_fall(100) && !bounds.may_be_exactly(100));
        bounds.raised(100);
        bounds.set(0);
        assert!(!bounds.take_fall(100), "no call is in progress during a truncation");
    }

    #[test]
    fn an_offset_between_two_sizes_is_neither() {
        let mut bounds = KernelSize::exactly(100);
        bounds.told(200);
        assert_eq!([100, 150, 200].map(|offset| bounds.may_be_exactly(offset)), [true, false, true]);
    }

    #[test]
    fn an_overwrite_below_the_last_append_is_no_append() {
        let mut bounds = KernelSize::UNKNOWN;
        bounds.raised(100);
        assert!(!bounds.may_be(99) && bounds.may_be(100));
    }
}
