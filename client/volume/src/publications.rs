//! Tells the metadata service which volumes a node plugin may mount. A volume's labels stay the record of its
//! attachments, and the service's *publications* follow them.
//!
//! Invariant: a publication changes only while the label that it follows is as it was read. So a delayed request
//! neither restores a right that has ended, nor takes away a newer one.

use crate::cluster::Cluster;
use crate::error::VolumeError;
use crate::ledger::Ledger;
use holdfast_types::InstanceGeneration;
use holdfast_wire::credential::Publication;
use holdfast_wire::deletion::INLINE_LABEL;
use holdfast_wire::volume::VolumeFacts;

/// Makes a node's publication match its attachment in `facts`. An inline volume needs none, because its node owns it.
pub(crate) async fn follow_attachment(
    cluster: &impl Cluster,
    facts: &VolumeFacts,
    driver: &str,
    node: &str,
) -> Result<(), VolumeError> {
    let ledger = Ledger::of(facts);
    let Some(attachment) = ledger.attachment(driver, node)? else { return Ok(()) };
    let Some((key, text)) = ledger.label_of(driver, node) else { return Ok(()) };
    if ledger.ephemeral_on() == Some(node) {
        return Ok(());
    }
    let publication = attachment.ends_at.is_none().then_some(Publication {
        read_only: attachment.read_only,
        instance: attachment.instance,
        generation: InstanceGeneration(attachment.generation),
    });
    let done = cluster.publish(facts.record.id, node, publication, key, text).await;
    done.map_err(|refusal| refusal.about(&facts.record.name))
}

/// Makes a node the owner of its inline volume, which it may have created with an administrator's certificate.
pub(crate) async fn hand_over(cluster: &impl Cluster, facts: &VolumeFacts, node: &str) -> Result<(), VolumeError> {
    let any = Publication { read_only: false, instance: String::new(), generation: InstanceGeneration(0) };
    let done = cluster.publish(facts.record.id, node, Some(any), INLINE_LABEL.into(), node.into()).await;
    done.map_err(|refusal| refusal.about(&facts.record.name))
}
