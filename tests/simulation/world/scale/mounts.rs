//! Mounts without a kernel, which only start, renew and end.

use super::servers::{Asked, Asker, IDS};
use super::{Event, Network, volume_name};
use holdfast_client_core::{Call, CallId, ClientCore, Config, Effect, Failure, Input, Notice, Ticket};
use holdfast_types::Instant;
use holdfast_wire::metadata::{Answer, ClientRecord, Response};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

#[derive(Default)]
pub(super) struct Mounts {
    cores: BTreeMap<usize, ClientCore>,
    timers: BTreeSet<(Instant, usize)>,
    /// The mounts with a call in progress, each with whether that is its last.
    calling: BTreeMap<usize, bool>,
    /// The mounts of the last calls.
    called: Range<usize>,
    unrenewed: BTreeSet<usize>,
    woken: u64,
}

impl Mounts {
    /// Starts a mount or an unmount on each.
    pub(super) fn call(&mut self, network: &mut Network, mounts: Range<usize>, call: &Call) {
        self.called = mounts.clone();
        for at in mounts {
            self.cores.entry(at).or_insert_with(|| {
                let client = ClientRecord { host: format!("host-{at}"), ..ClientRecord::default() };
                ClientCore::new(
                    Config::new(volume_name(at), client, IDS.into(), at as u128 + 1),
                    network.now,
                    at as u64,
                )
            });
            let is_last = matches!(call, Call::Unmount);
            self.calling.insert(at, is_last);
            let input = Input::Call { id: CallId(1 + u64::from(is_last)), call: call.clone() };
            network.events.push_back(Event::Mount(at, Box::new(input)));
        }
    }

    pub(super) fn are_idle(&self) -> bool {
        self.calling.is_empty()
    }

    /// The answers so far to mounts that have no call in progress.
    pub(super) fn woken(&self) -> u64 {
        self.woken
    }

    pub(super) fn forget_renewals(&mut self) {
        self.unrenewed = self.cores.keys().copied().collect();
    }

    pub(super) fn have_all_renewed(&self) -> bool {
        self.unrenewed.is_empty()
    }

    pub(super) fn tick(&mut self, network: &mut Network) {
        if self.are_idle() {
            self.called = 0..0;
        }
        let later = self.timers.split_off(&(network.now, usize::MAX));
        for (_, at) in std::mem::replace(&mut self.timers, later) {
            network.events.push_back(Event::Mount(at, Box::new(Input::Tick)));
        }
    }

    pub(super) fn answered(
        &mut self,
        network: &mut Network,
        at: usize,
        ticket: Ticket,
        answer: Result<Box<Answer>, Failure>,
    ) {
        self.woken += u64::from(self.cores.contains_key(&at) && !self.called.contains(&at));
        if answer.as_ref().is_ok_and(|answer| matches!(answer.result, Ok(Response::Renewed { .. }))) {
            self.unrenewed.remove(&at);
        }
        self.step(network, at, Input::MetadataAnswer { ticket, result: answer.map(|answer| *answer) });
    }

    pub(super) fn step(&mut self, network: &mut Network, at: usize, input: Input) {
        let Some(core) = self.cores.get_mut(&at) else { return };
        let mut effects = Vec::new();
        core.step(network.now, input, &mut effects);
        for effect in effects {
            match effect {
                Effect::SendMetadata { ticket, server, envelope, deadline, .. } => {
                    let asked = Asked { asker: Asker::Mount(at, ticket), server: Some(server), envelope, deadline };
                    network.events.push_back(Event::Request(Box::new(asked)));
                }
                Effect::SetTimer { at: due } => _ = self.timers.insert((due, at)),
                Effect::Complete { result, .. } => {
                    assert!(result.is_ok(), "mount {at}: {result:?}");
                    if self.calling.remove(&at) == Some(true) {
                        self.cores.remove(&at);
                    }
                }
                Effect::SendChunk { .. } | Effect::Notify(Notice::SessionOver { unmounted: false, .. }) => {
                    panic!("mount {at}: {effect:?}")
                }
                Effect::Journal(_) | Effect::Forget { .. } | Effect::Expire(_) | Effect::Notify(_) => {}
            }
        }
    }
}
