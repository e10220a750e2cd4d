//! Delays a thread's frames for a moment, so that those for one connection leave in one write.
//!
//! Invariants:
//! * A cork changes when a frame is written, never the order: the frame is in its connection's queue at once, and any
//!   other thread that writes to the connection takes it along.
//! * No frame stays delayed after the thread's outermost cork is dropped.

use std::cell::{Cell, RefCell};
use std::marker::PhantomData;
use std::sync::Weak;

/// A thread writes its delayed frames once it has this many. More would save little, and keep the peers waiting.
const FRAMES_MAX: usize = 32;

thread_local! {
    /// The number of this thread's corks.
    static DEPTH: Cell<usize> = const { Cell::new(0) };
    /// The connection of each delayed frame.
    static DELAYED: RefCell<Vec<Weak<dyn Flush>>> = const { RefCell::new(Vec::new()) };
}

/// A connection whose frames a cork can delay.
pub(crate) trait Flush {
    /// Starts to write the queued frames, without blocking.
    fn flush(&self);
}

/// While it exists, the small frames that this thread sends are only queued. Corks nest, and dropping the outermost
/// writes the frames. Call [`Cork::flush`] before anything that may block.
#[derive(Debug)]
#[must_use = "dropping the cork ends it"]
pub struct Cork(PhantomData<*const ()>);

impl Cork {
    /// Starts to delay this thread's frames.
    pub fn insert() -> Self {
        DEPTH.set(DEPTH.get() + 1);
        Self(PhantomData)
    }

    /// Writes the frames that this thread has delayed so far. Its corks stay.
    pub fn flush() {
        // A connection's first flush takes all its frames, and the others find nothing to do.
        for connection in DELAYED.take().iter().filter_map(Weak::upgrade) {
            connection.flush();
        }
    }
}

impl Drop for Cork {
    fn drop(&mut self) {
        DEPTH.set(DEPTH.get() - 1);
        if !is_inserted() {
            Self::flush();
        }
    }
}

/// Whether this thread has a cork.
pub(crate) fn is_inserted() -> bool {
    DEPTH.get() > 0
}

/// Records that this thread, which has a cork, has queued a frame. The caller must hold no lock of a connection.
pub(crate) fn delay(connection: Weak<dyn Flush>) {
    let frames = DELAYED.with_borrow_mut(|delayed| {
        delayed.push(connection);
        delayed.len()
    });
    if frames >= FRAMES_MAX {
        Cork::flush();
    }
}

/// Runs `work` with a cork, which is dropped whenever `work` waits.
pub(crate) async fn corked<T>(work: impl Future<Output = T>) -> T {
    let mut work = std::pin::pin!(work);
    std::future::poll_fn(|context| {
        let _cork = Cork::insert();
        work.as_mut().poll(context)
    })
    .await
}
