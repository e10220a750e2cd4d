//! Delays a thread's frames for a moment, so that those for one connection leave in one write.
//!
//! Invariants:
//! * A cork changes when a frame is written, never the order: the frame is in its connection's queue at once, and any
//!   other thread that writes to the connection takes it along.
//! * No frame or wake-up stays delayed after the thread's outermost cork is dropped.

use std::cell::{Cell, RefCell};
use std::marker::PhantomData;
use std::sync::Weak;

/// A thread flushes once it has delayed this many frames, or this many wake-ups. More would save little, and keep the
/// peers waiting.
const FRAMES_MAX: usize = 32;

thread_local! {
    /// The number of this thread's corks.
    static DEPTH: Cell<usize> = const { Cell::new(0) };
    /// The connection of each delayed frame.
    static DELAYED: RefCell<Vec<Weak<dyn Flush>>> = const { RefCell::new(Vec::new()) };
    /// The queue of each delayed wake-up.
    static AFTER_FRAMES: RefCell<Vec<Weak<dyn Flush>>> = const { RefCell::new(Vec::new()) };
}

/// A queue whose work a cork can delay: a connection's frames, or a thread's jobs.
pub trait Flush {
    /// Starts the queued work, without blocking.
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
        for queue in AFTER_FRAMES.take().iter().filter_map(Weak::upgrade) {
            queue.flush();
        }
    }

    /// Flushes `queue` once this thread's delayed frames are written, or at once if it has no cork.
    pub fn after_frames(queue: Weak<dyn Flush>) {
        let queues = AFTER_FRAMES.with_borrow_mut(|queues| {
            queues.push(queue);
            queues.len()
        });
        if queues >= FRAMES_MAX || !is_inserted() {
            Self::flush();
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

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::sync::mpsc::{Sender, channel};

    struct Named(&'static str, Sender<&'static str>);

    impl Flush for Named {
        fn flush(&self) {
            self.1.send(self.0).expect("the test listens");
        }
    }

    #[test]
    fn a_wake_up_follows_the_frames_and_is_delayed_only_so_long() {
        let (sender, flushes) = channel();
        let flushed = || flushes.try_iter().collect::<Vec<_>>();
        let disk: Arc<dyn Flush> = Arc::new(Named("disk", sender.clone()));
        let peer: Arc<dyn Flush> = Arc::new(Named("peer", sender));
        Cork::after_frames(Arc::downgrade(&disk));
        assert_eq!(flushed(), ["disk"], "without a cork");

        let cork = Cork::insert();
        Cork::after_frames(Arc::downgrade(&disk));
        delay(Arc::downgrade(&peer));
        drop(Cork::insert());
        assert!(flushed().is_empty());
        drop(cork);
        assert_eq!(flushed(), ["peer", "disk"]);

        let _cork = Cork::insert();
        for _ in 0..FRAMES_MAX {
            Cork::after_frames(Arc::downgrade(&disk));
        }
        assert_eq!(flushed().len(), FRAMES_MAX);
    }
}
