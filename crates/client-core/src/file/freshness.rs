//! Whether a file's attributes are recent enough to act on.
//!
//! Without a lease, another host may have truncated the file. A write then goes to storage only after a request that
//! was sent after the write has returned the attributes.

#[derive(Default)]
pub(crate) struct Freshness {
    needs_refresh: bool,
    /// Another host may have changed the file before this mount got its lease. Calls wait for a refresh.
    is_unverified: bool,
    /// The number of the newest write that was made before that refresh ended.
    verified_after: u64,
    /// The number of the newest write that was made without a lease.
    required: u64,
    /// The attributes were requested after the writes up to this number.
    covered: u64,
    /// `covered`, once the request in flight is answered.
    requested: u64,
}

impl Freshness {
    pub fn needs_refresh(&self) -> bool {
        self.needs_refresh
    }

    pub fn is_unverified(&self) -> bool {
        self.is_unverified
    }

    /// The writes up to this number may be from before the lease.
    pub(super) fn doubts_up_to(&self) -> u64 {
        if self.is_unverified { u64::MAX } else { self.verified_after }
    }

    /// Whether every write may be sent.
    pub fn covers_all(&self) -> bool {
        self.covered >= self.required
    }

    /// Whether the writes in a range of numbers may be sent. Those made under a lease always may.
    pub fn covers(&self, oldest: u64, newest: u64) -> bool {
        self.covers_all() || newest <= self.covered || oldest > self.required
    }

    pub fn require(&mut self, number: u64) {
        self.required = number;
    }

    pub fn invalidate(&mut self) {
        self.needs_refresh = true;
    }

    pub fn distrust(&mut self) {
        self.needs_refresh = true;
        self.is_unverified = true;
    }

    /// A request that returns the attributes is sent.
    pub(super) fn on_request(&mut self) {
        self.requested = self.required;
    }

    pub fn on_answer(&mut self) {
        self.covered = self.requested;
    }

    pub(super) fn begin_refresh(&mut self) {
        self.needs_refresh = false;
        self.on_request();
    }

    pub(super) fn on_refreshed(&mut self, newest_write: u64) {
        self.on_answer();
        if self.is_unverified {
            self.verified_after = newest_write;
        }
        // If the lease was granted after the request left, another refresh follows.
        self.is_unverified &= self.needs_refresh;
    }

    pub fn on_refresh_failed(&mut self) {
        self.needs_refresh |= self.is_unverified;
    }

    pub(super) fn on_gone(&mut self) {
        self.is_unverified = false;
    }
}
