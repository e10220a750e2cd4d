//! Findings about standbys. Each has at most one: a failure explains its lag.

use super::code::Code;
use super::observation::Observation;
use holdfast_types::readable;
use holdfast_wire::health::{Finding, volume_subject};
use holdfast_wire::rival::Rival;
use holdfast_wire::scheduler::StandbyStatus;
use holdfast_wire::standby::Point;

pub(super) fn findings(seen: &Observation) -> Vec<Finding> {
    let finding = |status: &StandbyStatus| {
        let rival = seen.rivals.get(&status.name).filter(|_| status.held().is_none() && !status.standby.is_stopped);
        let own = of_standby(status, seen.certificates.is_some(), rival.is_some());
        match rival {
            Some(rival) => Some(with_rival(own, &status.name, rival)),
            None => own,
        }
    };
    seen.standbys.iter().filter_map(finding).collect()
}

/// Adds to a standby's finding that another volume may have replaced its source.
fn with_rival(own: Option<Finding>, name: &str, rival: &Rival) -> Finding {
    let other = format!("volume {} ({:?})", rival.id, rival.name);
    let advice = rival.advice(name);
    match own {
        Some(own) => Finding { action: format!("{}. {advice}", own.action.trim_end_matches('.')), ..own },
        None => {
            let subject = volume_subject(name);
            let summary = format!("{other} has a newer backup than the source of the standby {subject}");
            Code::StandbySourceInDoubt.finding(subject, summary, advice)
        }
    }
}

fn of_standby(status: &StandbyStatus, can_sign: bool, has_rival: bool) -> Option<Finding> {
    let subject = volume_subject(&status.name);
    if let Some((sides, command)) = status.held() {
        let summary = format!("the standby {subject} keeps its point: {sides}");
        let action = format!("To keep its files, promote it or clone its point. To give them up and follow: {command}");
        return Some(Code::StandbyHeld.finding(subject, summary, action));
    }
    let lag = readable::seconds(status.lag_ms / 1000);
    let state = match status.point() {
        Some(point) if point.may_lack_data() => {
            "may lack data that was given up, until it has applied a backup again".into()
        }
        Some(_) => format!("is {lag} behind its source"),
        None => format!("holds no complete backup after {lag}"),
    };
    let (code, summary, action) = match status.error() {
        _ if status.standby.is_stopped => (
            Code::StandbyFailed,
            format!("the standby {subject} was stopped by a promotion or a metadata restore, and {state}"),
            "Run `holdfast admin standby promote`, or let it follow again with `holdfast admin standby create`",
        ),
        Some(error) => (
            Code::StandbyFailed,
            format!("the standby {subject} cannot follow, and {state}: {error}"),
            match has_rival {
                true => "The cluster tries again by itself.",
                false => "Remove the cause. The cluster tries again by itself; see: holdfast admin standby list",
            },
        ),
        None if !status.is_behind() => return None,
        None => (
            Code::StandbyBehind,
            format!("the standby {subject} {state}"),
            match can_sign {
                true if status.point().is_some_and(Point::may_lack_data) => {
                    "Wait. The follower fetches the data again by itself."
                }
                true => "Check that the source still makes backups. If they are rarer than --max-lag, raise that.",
                false => {
                    "The follower needs a certificate. Give the metadata servers the signing key: holdfast admin ca import"
                }
            },
        ),
    };
    Some(code.finding(subject, summary, action))
}
