//! The way back to a request's caller: a response of its own, or a place in its envelope's response.
//!
//! An envelope is answered when its last request is. If a request is dropped unanswered, so is the envelope.

use bytes::Bytes;
use holdfast_rpc::{Delay, Link, Responder};
use holdfast_wire::chunk::ChunkAnswer;
use holdfast_wire::codec;
use holdfast_wire::envelope::{self, EnvelopeAnswer};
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
    has_reads: bool,
    state: Mutex<Collected>,
}

struct Collected {
    /// `None` once the envelope is answered.
    respond: Option<Responder>,
    answers: Vec<Option<(ChunkAnswer, Bytes)>>,
}

impl Reply {
    /// The replies to the `count` requests of an envelope, in order.
    pub fn of_envelope(respond: Responder, count: usize, has_reads: bool) -> impl Iterator<Item = Self> {
        let link = respond.link();
        let state = Mutex::new(Collected { respond: Some(respond), answers: vec![None; count] });
        let collector = Arc::new(Collector { link, has_reads, state });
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

    /// Answers without blocking.
    pub fn send(self, answer: &ChunkAnswer, payload: Bytes, delay: Option<Delay>) {
        match self {
            Self::Single(respond) => respond.send_timed(codec::encode(answer), payload, delay),
            Self::Enclosed(collector, position) => {
                if let Some((respond, all)) = collector.add(position, answer, payload) {
                    let (message, payload) = collector.seal(all);
                    // The caller has waited for the last request, so that one explains the delay.
                    respond.send_timed(message, payload, delay);
                }
            }
        }
    }
}

impl Collector {
    /// Records an answer. With the last one, returns them all and where they go.
    fn add(
        &self,
        position: usize,
        answer: &ChunkAnswer,
        payload: Bytes,
    ) -> Option<(Responder, Vec<(ChunkAnswer, Bytes)>)> {
        let Collected { respond, answers } = &mut *self.state.lock();
        answers[position] = Some((answer.clone(), payload));
        let respond = respond.take_if(|_| answers.iter().all(Option::is_some))?;
        Some((respond, answers.drain(..).flatten().collect()))
    }

    /// The message and the payload of the response. The answers to changes have no payload.
    fn seal(&self, answered: Vec<(ChunkAnswer, Bytes)>) -> (Bytes, Bytes) {
        if self.has_reads {
            return envelope::seal_read_answers(answered);
        }
        let answers = answered.into_iter().map(|(answer, _)| answer).collect();
        (codec::encode(&EnvelopeAnswer { answers }), Bytes::new())
    }
}
