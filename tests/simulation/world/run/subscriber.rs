//! One host saves files by rename, while another follows the volume's feed as the option `notify` does. The subscriber
//! hears each change once and in order, or is told of a gap after it.
//!
//! The seed selects what disturbs them, and when.

use super::crossing::run_told;
use super::outage::{create, expect, name};
use super::{Failure, Outcome, Sim};
use crate::blocks::fill;
use holdfast_client_core::{Call, Input};
use holdfast_journal::memory::Loss;
use holdfast_sim::Actor;
use holdfast_types::InodeId;
use holdfast_wire::changes::{Action, Cursor, Interest, Name, Target};
use holdfast_wire::namespace::{NewNode, RenameMode};
use std::time::Duration;

/// Deadline for the whole scenario.
const OVER_BY: Duration = Duration::from_secs(45);
/// The longest pause between two files, so that some changes share a batch and others do not.
const PAUSE_MAX_MS: u64 = 150;
/// The time in which events must arrive.
const WITHIN: Duration = Duration::from_secs(2);
/// Longer than an election, and the wait for the old leader's leases.
const RECOVERY: Duration = Duration::from_secs(12);
const FILES: u64 = 12;
const WRITER: usize = 0;
const SUBSCRIBER: usize = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Trouble {
    None,
    SubscriberCutOff,
    SubscribersWorker,
    WritersWorker,
    Leader,
}

const TROUBLES: [Trouble; 5] =
    [Trouble::None, Trouble::SubscriberCutOff, Trouble::SubscribersWorker, Trouble::WritersWorker, Trouble::Leader];

/// The number of seeds that cover every trouble.
pub const SUBSCRIPTIONS: u64 = TROUBLES.len() as u64;

/// What the writer has done, and what the subscriber has heard. No change occurs twice.
#[derive(Default)]
struct History {
    made: Vec<(InodeId, Action)>,
    heard: Vec<(InodeId, Action)>,
    /// The number of changes that were made before the last gap.
    before_gap: usize,
    cursor: Option<Cursor>,
}

impl History {
    /// Advances the time, and asks for the next changes after each answer.
    fn follow(&mut self, sim: &mut Sim, time: Duration) -> Result<(), String> {
        let end = sim.world.now() + time;
        while sim.world.now() < end {
            sim.advance(Duration::from_millis(5))?;
            let Some(batch) = sim.clients[SUBSCRIBER].changes.take() else { continue };
            if batch.has_gap {
                self.before_gap = self.made.len();
            }
            self.heard.extend(batch.changes.into_iter().map(|change| (change.node.inode, change.action)));
            self.cursor = Some(batch.next);
            self.ask(sim);
        }
        Ok(())
    }

    fn ask(&self, sim: &mut Sim) {
        let interest = Some(Interest::of(vec![InodeId::ROOT]));
        sim.client_input(SUBSCRIBER, Input::AwaitChanges { after: self.cursor, interest, needs: None });
    }

    fn save(&mut self, sim: &mut Sim, number: u64) -> Result<(), String> {
        let texts = [format!("new-{number}"), format!("saved-{number}")];
        let (inode, handle) = sim.opening(WRITER, create(&texts[0], NewNode::File))?;
        let data = fill(sim.record.calls.len() as u64 + 1, 0..1).into();
        sim.must(WRITER, Call::write(handle, 0, data))?;
        sim.must(WRITER, Call::Flush { handle })?;
        sim.must(WRITER, Call::Release { handle })?;
        let [from, to] = texts.map(|text| Name { parent: InodeId::ROOT, name: name(&text) });
        let rename = Call::Rename {
            from_parent: from.parent,
            from_name: from.name.clone(),
            to_parent: to.parent,
            to_name: to.name.clone(),
            mode: RenameMode::Replace,
        };
        sim.must(WRITER, rename)?;
        let created = Action::Created(from.clone());
        let actions = [created, Action::Written, Action::Closed, Action::Moved { from, to, target: Target::Absent }];
        self.made.extend(actions.map(|action| (inode, action)));
        Ok(())
    }

    fn disturb(&mut self, sim: &mut Sim, trouble: Trouble) -> Result<(), String> {
        let servers: Vec<Actor> = sim.servers.iter().map(|server| server.actor).collect();
        match trouble {
            Trouble::None => {}
            Trouble::SubscriberCutOff => sim.part_for(sim.clients[SUBSCRIBER].actor, &servers, WITHIN),
            Trouble::SubscribersWorker => {
                sim.clients[SUBSCRIBER].changes = None;
                sim.forget_what_was_read(SUBSCRIBER);
                self.ask(sim);
            }
            Trouble::WritersWorker => sim.forget_what_was_read(WRITER),
            Trouble::Leader => {
                let leader = servers[sim.leader_of(1).ok_or("no leader is elected")?];
                sim.crash_for(leader, Loss::Process, WITHIN);
            }
        }
        Ok(())
    }

    fn check(&self, trouble: Trouble) -> Result<(), String> {
        if !matches!(trouble, Trouble::WritersWorker | Trouble::Leader) {
            return expect("the changes, and those before a gap", (&self.heard, self.before_gap), (&self.made, 0));
        }
        let missed = self.made[self.before_gap..].iter().find(|change| !self.heard.contains(change));
        expect("a change that was missed after the last gap", missed, None)?;
        // A write that is reported late may follow its rename.
        let of_names = |change: &&(InodeId, Action)| change.1.changes_names();
        let mut made = self.made.iter().filter(of_names);
        let stray = self.heard.iter().filter(of_names).find(|heard| !made.any(|change| change == *heard));
        expect("a change that was heard twice or out of order", stray, None)
    }
}

/// Runs the scenario, followed by the audit and all checks.
///
/// # Errors
/// [`Failure`]: the subscriber has missed a change in silence or has heard a wrong one, or a check has failed.
pub fn run_subscriber(seed: u64) -> Result<Outcome, Failure> {
    let trouble = TROUBLES[(seed % SUBSCRIPTIONS) as usize];
    run_told(seed, OVER_BY, |sim| {
        sim.setup.kills_workers = false;
        sim.come_to_stay(WRITER)?;
        sim.come_to_stay(SUBSCRIBER)?;
        let mut history = History::default();
        history.ask(sim);
        history.follow(sim, WITHIN)?;
        let disturbed = sim.prng.below(FILES - 1);
        for number in 0..FILES {
            history.save(sim, number)?;
            if number == disturbed {
                history.disturb(sim, trouble)?;
            }
            let pause = Duration::from_millis(sim.prng.below(PAUSE_MAX_MS));
            history.follow(sim, pause)?;
        }
        history.follow(sim, if trouble == Trouble::None { WITHIN } else { RECOVERY })?;
        // The feed must work again.
        history.save(sim, FILES)?;
        history.follow(sim, WITHIN)?;
        expect("the last change", history.heard.last(), history.made.last())?;
        history.check(trouble)
    })
}
