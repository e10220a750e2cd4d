//! Runs an `async` task without a runtime: it states one want, and the simulator polls it again when that is met.

use crate::Sim;
use holdfast_client_core::{Call, ClientError, Reply};
use holdfast_wire::metadata::{Envelope, MetadataError, Response};
use std::cell::Cell;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

pub(super) enum Want {
    Sleep(Duration),
    /// The present moment, in the order of the clients' history.
    Order,
    /// Something that the task does to the simulator itself.
    Act(Box<dyn FnOnce(&mut Sim)>),
    /// One attempt of an administrator's request. It gets `Nothing` if it is unanswered.
    Ask {
        server: usize,
        envelope: Box<Envelope>,
    },
    /// A new mount in place of the operator's last one.
    Mount {
        name: String,
        read_only: bool,
        /// For a mover, its turn.
        turn: Option<u64>,
    },
    /// A call on that mount.
    Call(Call),
}

pub(super) enum Got {
    Nothing,
    Order(u64),
    Answer(Result<Response, MetadataError>),
    Reply(Result<Reply, ClientError>),
}

#[derive(Clone, Default)]
pub(super) struct Port {
    want: Rc<Cell<Option<Want>>>,
    got: Rc<Cell<Option<Got>>>,
}

impl Port {
    pub(super) async fn want(&self, want: Want) -> Got {
        self.want.set(Some(want));
        self.got.set(None);
        std::future::poll_fn(|_| self.got.take().map_or(Poll::Pending, Poll::Ready)).await
    }
}

pub(super) enum Step {
    Wants(Want),
    Done(Result<(), String>),
}

pub(super) struct Task {
    port: Port,
    future: Pin<Box<dyn Future<Output = Result<(), String>>>>,
}

impl Task {
    pub(super) fn new(port: Port, future: impl Future<Output = Result<(), String>> + 'static) -> Self {
        Self { port, future: Box::pin(future) }
    }

    pub(super) fn give(&self, got: Got) {
        self.port.got.set(Some(got));
    }

    pub(super) fn poll(&mut self) -> Step {
        match self.future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(result) => Step::Done(result),
            Poll::Pending => Step::Wants(self.port.want.take().expect("a task waits only for its port")),
        }
    }
}
