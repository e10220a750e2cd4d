//! Instance generations, which order the successive starts of one container or pod.
//!
//! ```text
//! orchestrator: RaiseGeneration(g) ──▶ row = g, sessions below g end ──fenced──▶ Done: none of them can write
//! mount:        Attach(g) is admitted; a late Attach(below g) is Superseded, even if no session is attached
//! ```

use super::absences;
use super::rows::{others, rows};
use crate::error::{Applied, Fail};
use crate::machine::Context;
use crate::tables::session::{self, GenerationRow, Phase, SessionRow};
use crate::tables::volume;
use crate::txn::Txn;
use holdfast_types::{InstanceGeneration, SessionId, VolumeId};
use holdfast_wire::end_reason::EndReason;
use holdfast_wire::metadata::{ClientRecord, MetadataError, Response};
use holdfast_wire::moves::Generations;

/// Instances remembered per volume. At the limit, the least recently raised instance without a session is forgotten. An
/// orchestrator that gives each start of a container a new name never reuses the old names, so they need no record.
const KEPT: usize = 4096;

/// Selects the sessions of an instance with a lower generation.
#[derive(Clone, Debug)]
pub(super) struct Superseded {
    pub(super) volume: VolumeId,
    pub(super) instance: String,
    pub(super) generation: InstanceGeneration,
}

impl Superseded {
    /// Whether it selects this session.
    pub(super) fn is(&self, row: &SessionRow) -> bool {
        row.volume == self.volume && is_lesser(&row.client, &self.instance, self.generation)
    }
}

/// An instance's lowest admitted generation.
fn least(txn: &Txn<'_>, volume: VolumeId, instance: &str) -> Applied<InstanceGeneration> {
    let row: Option<GenerationRow> = txn.get(&session::generation(volume, instance))?;
    Ok(row.map_or(InstanceGeneration(0), |row| row.least))
}

/// A volume's instances with their lowest admitted generations.
pub(super) fn all(txn: &Txn<'_>, volume: VolumeId) -> Applied<Generations> {
    let prefix = session::generations(volume);
    let known = rows::<GenerationRow>(txn, prefix.clone(), usize::MAX)?.into_iter();
    Ok(known.map(|(key, row)| (String::from_utf8_lossy(&key[prefix.len()..]).into_owned(), row.least)).collect())
}

/// Refuses a client whose instance has reached a higher generation.
pub(super) fn admits(txn: &Txn<'_>, volume: VolumeId, client: &ClientRecord) -> Applied<()> {
    if client.instance.is_empty() {
        return Ok(());
    }
    let by = least(txn, volume, &client.instance)?;
    if by > client.instance_generation { Err(Fail::Unkept(MetadataError::Superseded { by })) } else { Ok(()) }
}

/// Whether [`admits`] refuses a client, which can then never resume.
pub(super) fn is_superseded(txn: &Txn<'_>, volume: VolumeId, client: &ClientRecord) -> Applied<bool> {
    Ok(!client.instance.is_empty() && least(txn, volume, &client.instance)? > client.instance_generation)
}

/// Refuses lower generations of the instance from now on.
pub(super) fn raise(
    txn: &mut Txn<'_>,
    context: &Context<'_>,
    id: VolumeId,
    instance: &str,
    generation: InstanceGeneration,
) -> Applied<()> {
    let key = session::generation(id, instance);
    let known: Option<GenerationRow> = txn.get(&key)?;
    // A volume's generation rows are deleted with it, and must not be written afterwards.
    let gone = txn.get_raw(&volume::dropped(id))?.is_some();
    if gone || known.is_some_and(|row| row.least >= generation) || generation == InstanceGeneration(0) {
        return Ok(());
    }
    if known.is_none() {
        forget_one(txn, id)?;
    }
    txn.put(key, &GenerationRow { least: generation, raised: context.stamp });
    Ok(())
}

/// Whether a client is an earlier generation of an instance.
fn is_lesser(client: &ClientRecord, instance: &str, generation: InstanceGeneration) -> bool {
    client.instance == instance && client.instance_generation < generation
}

/// Raises the generation at an orchestrator's request, and ends the attached sessions of lower generations.
pub(super) fn raise_and_end(
    txn: &mut Txn<'_>,
    context: &Context<'_>,
    volume: VolumeId,
    instance: &str,
    generation: InstanceGeneration,
) -> Applied<Response> {
    raise(txn, context, volume, instance, generation)?;
    for (id, mut row) in others(txn, volume, SessionId::NONE)? {
        if is_lesser(&row.client, instance, generation) && row.phase == Phase::Attached {
            let reason = EndReason::Superseded(generation);
            absences::ended(txn, context, id, &row, &reason)?;
            row.phase = Phase::Ending { reason };
            txn.put(session::key(id), &row);
        }
    }
    Ok(Response::Done)
}

/// Makes room for one more instance of a volume.
fn forget_one(txn: &mut Txn<'_>, volume: VolumeId) -> Applied<()> {
    let prefix = session::generations(volume);
    let known = rows::<GenerationRow>(txn, prefix.clone(), KEPT)?;
    if known.len() < KEPT {
        return Ok(());
    }
    let attached = others(txn, volume, SessionId::NONE)?;
    let is_attached =
        |key: &[u8]| attached.iter().any(|(_, row)| row.client.instance.as_bytes() == &key[prefix.len()..]);
    let oldest = known.into_iter().filter(|(key, _)| !is_attached(key)).min_by_key(|(_, row)| row.raised);
    if let Some((key, _)) = oldest {
        txn.remove(key);
    }
    Ok(())
}
