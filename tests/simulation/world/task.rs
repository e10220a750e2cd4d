//! Runs an `async` task without a runtime: it states one want, and the simulator polls it again when that is met.

use std::cell::Cell;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

/// Passes a task's wants `W` to the simulator, and the answers `G` back.
pub(crate) struct Port<W, G> {
    want: Rc<Cell<Option<W>>>,
    got: Rc<Cell<Option<G>>>,
}

impl<W, G> Default for Port<W, G> {
    fn default() -> Self {
        Self { want: Rc::default(), got: Rc::default() }
    }
}

impl<W, G> Clone for Port<W, G> {
    fn clone(&self) -> Self {
        Self { want: self.want.clone(), got: self.got.clone() }
    }
}

impl<W, G> Port<W, G> {
    pub(crate) async fn want(&self, want: W) -> G {
        self.want.set(Some(want));
        self.got.set(None);
        std::future::poll_fn(|_| self.got.take().map_or(Poll::Pending, Poll::Ready)).await
    }
}

pub(crate) enum Step<W> {
    Wants(W),
    Done(Result<(), String>),
}

pub(crate) struct Task<W, G> {
    port: Port<W, G>,
    future: Pin<Box<dyn Future<Output = Result<(), String>>>>,
}

impl<W, G> Task<W, G> {
    pub(crate) fn new(port: Port<W, G>, future: impl Future<Output = Result<(), String>> + 'static) -> Self {
        Self { port, future: Box::pin(future) }
    }

    pub(crate) fn give(&self, got: G) {
        self.port.got.set(Some(got));
    }

    pub(crate) fn poll(&mut self) -> Step<W> {
        match self.future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(result) => Step::Done(result),
            Poll::Pending => Step::Wants(self.port.want.take().expect("a task waits only for its port")),
        }
    }
}
