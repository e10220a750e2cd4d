//! Makes the keys and certificates for a step of a retirement. `metadata/core/src/authority/retirement.rs` chooses it.

use holdfast_metadata_core::authority::RetirementStep;
use holdfast_rpc::ca::Authority;
use holdfast_rpc::{IdentityError, retired};
use holdfast_types::ClusterId;
use holdfast_wire::authority::{Phase, Secret, Signing, Trust};
use holdfast_wire::retirement::{Retirement, Successor};

/// The authorities after a step. The generation rises with each new key, so that the servers' reports tell who has it. It
/// stays odd only while an administrator's rotation is in progress.
pub(super) fn after(cluster: ClusterId, before: Signing, step: RetirementStep) -> Result<Signing, IdentityError> {
    let Signing { mut trust, mut key, next_key } = before;
    let now = retired::read(&trust.current);
    trust.version += 1;
    match step {
        RetirementStep::Amend(amended) => trust.current = retired::write(&trust.current, &amended),
        RetirementStep::Prepare(departed) => {
            let next = Authority::create(cluster)?;
            let successor = Some(Successor { certificate: next.certificate().into(), departed });
            trust.current = retired::write(&trust.current, &Retirement { successor, ..now });
            trust.generation += 2;
            key = Secret(format!("{}\n{}", key.0.trim_end(), next.key()));
        }
        RetirementStep::Retire(vouched) => {
            let Successor { certificate, departed } = now.successor.expect("only a successor retires an authority");
            // This ends a rotation, because the host knows both of its keys.
            let keys = [Some(key), next_key].into_iter().flatten().map(|key| key.0).collect::<Vec<_>>().join("\n");
            let (authority, all) = Authority::succeed(cluster, &trust.roots(), &certificate, &keys)?;
            let current =
                retired::write(&certificate, &Retirement { departed, successor: None, retired: all, vouched });
            let generation = (trust.generation + 1).next_multiple_of(2);
            let trust = Trust { generation, phase: Phase::Settled, current, next: None, ..trust };
            return Ok(Signing { trust, key: Secret(authority.key()), next_key: None });
        }
    }
    Ok(Signing { trust, key, next_key })
}

/// Keeps the departed hosts across an administrator's change. The end of a rotation drops the retired authorities, but
/// gives those hosts no key.
pub(super) fn keep_departed(before: Option<&Trust>, mut after: Signing) -> Signing {
    let departed = before.map(|trust| retired::read(&trust.current).departed).unwrap_or_default();
    let kept = Retirement { departed, ..retired::read(&after.trust.current) };
    after.trust.current = retired::write(&after.trust.current, &kept);
    after
}
