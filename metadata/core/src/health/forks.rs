//! Findings about volumes whose history goes on at another site too.

use super::code::Code;
use super::observation::Observation;
use holdfast_wire::health::{Finding, volume_subject};
use holdfast_wire::rival::Rival;

pub(super) fn findings(seen: &Observation) -> Vec<Finding> {
    let is_standby = |name: &str| seen.standbys.iter().any(|status| status.name == name);
    seen.rivals.iter().filter(|(name, _)| !is_standby(name)).map(|(name, rival)| of_fork(name, rival)).collect()
}

fn of_fork(name: &str, rival: &Rival) -> Finding {
    let subject = volume_subject(name);
    let Rival { id, name: other, .. } = rival;
    let summary =
        format!("{subject} and {id} ({other:?}) of another cluster have one history, and both were backed up lately");
    let give_up = match rival.follow_command(name) {
        Some(command) => format!("run: {command}"),
        None => format!("make it a standby of {id}, with a backup target for that repository."),
    };
    let action = format!(
        "If the other site has stopped or follows this one by now, the next backup here ends this. If both are meant to go \
         on, back them up to separate repositories. Only to give this site's side up, and follow the other from its next \
         backup on, unmount the volume and {give_up}"
    );
    Code::VolumeForked.finding(subject, summary, action)
}
