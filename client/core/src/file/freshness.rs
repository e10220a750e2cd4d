//! Whether a file's attributes are recent enough to act on.
//!
//! Without a lease, another host may have truncated the file. A write then goes to storage only after a request that
//! was sent after the write has returned the attributes.

#[derive(Default)]
pub(crate) struct Freshness {
    needs_refresh: bool,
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

    /// Whether every write may be sent.
    pub fn covers_all(&self) -> bool {
        self.covered >= self.required
    }

    /// Whether the attributes are current for all that the file has to do.
    pub(super) fn is_current(&self) -> bool {
        self.covers_all() && !self.needs_refresh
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
}
