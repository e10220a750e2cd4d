//! Findings about the volumes that are being moved.

use super::code::Code;
use super::observation::Observation;
use holdfast_types::escape::argument;
use holdfast_wire::health::{Finding, volume_subject};
use holdfast_wire::moves::{Activity, Move};

pub(super) fn findings(seen: &Observation) -> Vec<Finding> {
    seen.moves.iter().map(|(moving, outage)| of_move(moving, outage.as_deref())).collect()
}

fn of_move(moving: &Move, outage: Option<&str>) -> Finding {
    let subject = volume_subject(&moving.volume.name);
    let name = argument(&moving.volume.name);
    let cancel = format!("give the move up: holdfast volume move --cancel {name}");
    if let Some(outage) = outage.filter(|_| moving.activity != Activity::Stopped) {
        let summary = format!("the move of {subject} cannot go on, because {outage}");
        return Code::VolumeMoving.finding(&subject, summary, format!("Bring its target back, or {cancel}"));
    }
    let (code, state, action) = match moving.activity {
        Activity::Stopped => (
            Code::MoveInterrupted,
            "was interrupted",
            format!("Put --cancel after `move` to give it up, or continue it: holdfast volume move {name}"),
        ),
        Activity::Ready if moving.mounts > 0 => (
            Code::VolumeMoving,
            "waits until the volume and its snapshots are unmounted",
            "Stop the volume's users, and start them again. See: holdfast sessions".into(),
        ),
        Activity::Ready => (Code::VolumeMoving, "is in its last step", format!("Wait, or {cancel}")),
        Activity::Copying => (Code::VolumeMoving, "is copying", format!("Wait, or {cancel}")),
    };
    code.finding(&subject, format!("the move of {subject} {state}"), action)
}
