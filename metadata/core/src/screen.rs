//! Removes other volumes and their sessions from the answers to mounts and node plugins.

use crate::api::Effect;
use crate::cluster::Cluster;
use crate::cluster::attempts::standby_rules::rights_of;
use holdfast_types::VolumeId;
use holdfast_wire::credential::{Caller, CredentialId};
use holdfast_wire::health::{Health, volume_in};
use holdfast_wire::hosts::HostList;
use holdfast_wire::map::MapUpdate;
use holdfast_wire::metadata::{Answer, Request, Response};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The unanswered requests of issued credentials whose answers describe the whole cluster.
#[derive(Debug, Default)]
pub(crate) struct Screen(BTreeMap<u64, CredentialId>);

impl Screen {
    /// Registers a request of the shell.
    pub(crate) fn open(&mut self, number: u64, from: Caller, request: &Request) {
        if let Caller::Issued(id) = from
            && matches!(request, Request::GetMap { .. } | Request::Status | Request::StatusV2 | Request::ListVolumes)
        {
            self.0.insert(number, id);
        }
    }

    /// Forgets a request that will not be answered.
    pub(crate) fn cancel(&mut self, number: u64) {
        self.0.remove(&number);
    }

    /// Screens the answers among a step's effects.
    pub(crate) fn apply(&mut self, cluster: &Cluster, effects: &mut [Effect]) {
        for effect in effects {
            if let Effect::Answer { request, answer: Answer { result, .. }, .. } = effect
                && let Some(id) = self.0.remove(request)
                && let Ok(response) = result
            {
                let scope = cluster.credentials.get(id).map(|row| &row.scope);
                screen(response, cluster, |volume| {
                    scope.is_some_and(|own| cluster.credentials.reaches(own, rights_of(cluster, volume)))
                });
            }
        }
    }
}

fn screen(response: &mut Response, cluster: &Cluster, sees: impl Fn(VolumeId) -> bool) {
    match response {
        Response::Map(MapUpdate::Full(map)) if !map.sessions.is_empty() => {
            Arc::make_mut(map).sessions.retain(|_, grant| sees(grant.volume));
        }
        Response::Map(MapUpdate::Delta(delta)) => delta.sessions_opened.retain(|(_, grant)| sees(grant.volume)),
        Response::Volumes(volumes) => volumes.retain(|record| sees(record.id)),
        Response::Status(status) => status.sessions.retain(|session| sees(session.volume)),
        Response::StatusV2(status) => {
            status.status.sessions.retain(|session| sees(session.volume));
            if let Ok(Some(mut hosts)) = status.extensions.get::<HostList>() {
                hosts.sessions.retain(|id, _| cluster.credentials.owner(*id).is_some_and(|owner| sees(owner.volume)));
                status.extensions.set(&hosts);
            }
            if let Ok(Some(mut health)) = status.extensions.get::<Health>() {
                let is_seen = |name| cluster.volume_named(name).is_some_and(|record| sees(record.id));
                let shown = health.findings.iter().filter(|finding| volume_in(&finding.subject).is_none_or(is_seen));
                health.findings = shown.cloned().collect();
                status.extensions.set(&health);
            }
        }
        _ => {}
    }
}
