//! What all metadata servers together know about the authority and about everybody's certificates.

use crate::common::{LEADER_TIMEOUT, SERVER_TIMEOUT, ask_status};
use anyhow::{Context, Result, bail};
use holdfast_client::Cluster;
use holdfast_metadata_server::obstacles;
use holdfast_setup::signing::NO_KEY;
use holdfast_types::{ServerId, escape};
use holdfast_wire::admin::{AdminAnswer, AdminRequest, ServerPlace, SessionState, SessionStatus};
use holdfast_wire::authority::{AuthorityAnswer, AuthorityRequest, Bulletin, Change, Holder, Phase, Sighting, Trust};
use std::collections::BTreeMap;
use tokio::task::JoinSet;

/// One look at the cluster.
pub struct Survey {
    /// The newest bulletin. `None` if the cluster has no signing key.
    pub(crate) bulletin: Option<Bulletin>,
    /// The cluster's metadata servers and storage nodes.
    pub servers: Vec<Holder>,
    pub(crate) sightings: Vec<Sighting>,
    /// The authorities of each metadata server that has answered.
    answered: BTreeMap<ServerId, Option<Trust>>,
    /// The mounts that have a session, but do not renew it.
    silent: Vec<SessionStatus>,
}

impl Survey {
    /// Asks every metadata server.
    pub async fn take(cluster: &Cluster) -> Result<Self> {
        let status = ask_status(cluster).await?;
        let members = status.metadata.iter().filter(|server| server.place != ServerPlace::Gone);
        let members: BTreeMap<ServerId, String> = members.map(|server| (server.id, server.address.clone())).collect();
        cluster.learn(&members);
        let mut answers = Vec::new();
        let mut asked = JoinSet::new();
        for &id in members.keys() {
            let cluster = cluster.clone();
            let request = AdminRequest::Authority(AuthorityRequest::Survey);
            asked.spawn(async move { (id, cluster.ask_server(id, request, SERVER_TIMEOUT).await) });
        }
        while let Some(done) = asked.join_next().await {
            if let (id, Some(AdminAnswer::Authority(answer @ AuthorityAnswer::Survey { .. }))) = done? {
                answers.push((id, answer));
            }
        }
        if answers.is_empty() {
            // This waits for servers that have just started, and explains a refusal.
            answers.push(cluster.ask_authority(AuthorityRequest::Survey, LEADER_TIMEOUT).await?);
        }
        let storage = status.storage.iter().map(|node| Holder::Storage(node.id));
        let is_silent = |session: &SessionStatus| matches!(session.state, SessionState::Silent { .. });
        let mut survey = Self {
            bulletin: None,
            servers: members.into_keys().map(Holder::Metadata).chain(storage).collect(),
            sightings: Vec::new(),
            answered: BTreeMap::new(),
            silent: status.sessions.iter().filter(|session| is_silent(session)).cloned().collect(),
        };
        for (id, answer) in answers {
            let AuthorityAnswer::Survey { bulletin, sightings } = answer else { continue };
            survey.answered.insert(id, bulletin.as_ref().map(|bulletin| bulletin.trust.clone()));
            survey.bulletin = survey.bulletin.take().max(bulletin);
            survey.sightings.extend(sightings);
        }
        Ok(survey)
    }

    /// The newest authorities.
    pub(crate) fn trust(&self) -> Result<&Trust> {
        Ok(&self.bulletin.as_ref().context(NO_KEY)?.trust)
    }

    /// Whether all metadata servers that have answered have the newest authorities.
    pub(crate) fn is_unanimous(&self) -> bool {
        self.answered.values().all(|trust| trust.as_ref() == self.trust().ok())
    }

    /// Whom the next phase of a rotation would cut off, and why.
    pub(crate) fn obstacles(&self) -> Vec<(String, String)> {
        let Ok(trust) = self.trust() else { return Vec::new() };
        let mut found = BTreeMap::new();
        if trust.phase == Phase::Issuing {
            let is_mute = |server: &&Holder| matches!(server, Holder::Metadata(id) if !self.answered.contains_key(id));
            found.extend(self.servers.iter().filter(is_mute).map(|server| (server.to_string(), "does not answer")));
            for SessionStatus { id, host, .. } in &self.silent {
                found.insert(format!("session {} on {}", id.0, escape::name(host)), "does not answer");
            }
        }
        for obstacle in obstacles(trust, &self.servers, &self.sightings) {
            let from = obstacle.host.map_or(String::new(), |host| format!(" (connected from {host})"));
            found.insert(format!("{}{from}", obstacle.holder), obstacle.reason);
        }
        found.into_iter().map(|(who, reason)| (who.clone(), format!("{who} {reason}"))).collect()
    }

    /// Has the first server that holds the newest authorities change them. Two commands at once choose the same server.
    pub(crate) async fn change(&self, cluster: &Cluster, change: Change) -> Result<()> {
        let trust = self.trust()?;
        let server = self.answered.iter().find(|(_, own)| own.as_ref() == Some(trust)).context(NO_KEY)?.0;
        let request = AdminRequest::Authority(AuthorityRequest::Change { version: trust.version, change });
        match cluster.ask_server(*server, request, LEADER_TIMEOUT).await {
            Some(AdminAnswer::Authority(AuthorityAnswer::Done)) => Ok(()),
            Some(AdminAnswer::Refused(reason) | AdminAnswer::Authority(AuthorityAnswer::Refused(reason))) => {
                bail!(reason)
            }
            _ => bail!("metadata server {} did not confirm the change; run this command again", server.0),
        }
    }
}
