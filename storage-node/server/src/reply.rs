//! The way back to a request's caller: a response of its own, or a place in its envelope's response.
//!
//! An envelope is answered when its last request is. If a request is dropped unanswered, so is the envelope.

use bytes::Bytes;
use holdfast_rpc::{Delay, Link, Responder};
use holdfast_wire::chunk::ChunkAnswer;
use holdfast_wire::codec;
use holdfast_wire::envelope::EnvelopeAnswer;
use parking_lot::Mutex;
use std::sync::Arc;

/// Answers one request.
pub(crate) enum Reply {
    Single(Responder),
    /// With the request's position in the envelope.
    Enclosed(Arc<Collector>, usize),
}

/// Collects the answers to an envelope's requests.
pub(crate) struct Collector {
    link: Link,
    state: Mutex<Collected>,
}

struct Collected {
    /// `None` once the envelope is answered.
    respond: Option<Responder>,
    answers: Vec<Option<ChunkAnswer>>,
}

impl Reply {
    /// The replies to the `count` requests of an envelope, in order.
    pub fn of_envelope(respond: Responder, count: usize) -> impl Iterator<Item = Self> {
        let link = respond.link();
        let state = Mutex::new(Collected { respond: Some(respond), answers: vec![None; count] });
        let collector = Arc::new(Collector { link, state });
        (0..count).map(move |position| Self::Enclosed(Arc::clone(&collector), position))
    }

    /// The connection that the request came over.
    pub fn link(&self) -> Link {
        match self {
            Self::Single(respond) => respond.link(),
            Self::Enclosed(collector, _) => collector.link.clone(),
        }
    }

    /// Whether the caller has cancelled the call or the connection has closed.
    pub fn cancelled(&self) -> bool {
        match self {
            Self::Single(respond) => respond.cancelled(),
            Self::Enclosed(collector, _) => collector.state.lock().respond.as_ref().is_none_or(Responder::cancelled),
        }
    }

    /// Answers without blocking. An envelope holds only changes, whose answers have no payload.
    pub fn send(self, answer: &ChunkAnswer, payload: Bytes, delay: Option<Delay>) {
        match self {
            Self::Single(respond) => respond.send_timed(codec::encode(answer), payload, delay),
            Self::Enclosed(collector, position) => {
                if let Some((respond, all)) = collector.add(position, answer) {
                    // The caller has waited for the last request, so that one explains the delay.
                    respond.send_timed(codec::encode(&all), Bytes::new(), delay);
                }
            }
        }
    }
}

impl Collector {
    /// Records an answer. With the last one, returns the response and where it goes.
    fn add(&self, position: usize, answer: &ChunkAnswer) -> Option<(Responder, EnvelopeAnswer)> {
        let Collected { respond, answers } = &mut *self.state.lock();
        answers[position] = Some(answer.clone());
        let respond = respond.take_if(|_| answers.iter().all(Option::is_some))?;
        Some((respond, EnvelopeAnswer { answers: answers.drain(..).flatten().collect() }))
    }
}
