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
    let summary =
        format!("{subject} and {} ({:?}) of another cluster have one history, and both go on", rival.id, rival.name);
    let action = format!(
        "If they are meant to differ, back them up to separate repositories. Otherwise choose one site. To keep the \
         other and give this one up, unmount the volume and run: {}",
        rival.follow_command(name)
    );
    Code::VolumeForked.finding(subject, summary, action)
}
