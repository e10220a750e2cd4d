//! Gives the disks the commands of a slice's audits (`audits.rs`), and adds up their results.
//!
//! An audit has one disk command in flight. A group that cannot be counted is left out of the count of groups.

use crate::local::{CommandTicket, LocalCommand, LocalError, LocalOutcome};
use crate::node_state::Ctx;
use crate::replicas::Replicas;
use holdfast_wire::audit::AuditOrders;

/// The chunks that one command counts. By eye: a few milliseconds of a reader thread.
const PAGE_CHUNKS: u32 = 256;

/// Takes the answer to a heartbeat.
pub(crate) fn on_orders(replicas: &Replicas, ctx: &mut Ctx<'_>, orders: AuditOrders) {
    let slice = ctx.node_state.slice;
    ctx.node_state.audits.learn(orders, ctx.map.version, |group| slice.owns(*group));
    count_on(replicas, ctx);
}

/// Handles the result of a disk command, if an audit has given it.
pub(crate) fn on_done(
    replicas: &Replicas,
    ctx: &mut Ctx<'_>,
    ticket: CommandTicket,
    result: &Result<LocalOutcome, LocalError>,
) {
    let mut running = ctx.node_state.audits.running.values_mut();
    let Some(progress) = running.find(|progress| progress.ticket == Some(ticket)) else { return };
    progress.ticket = None;
    if let Ok(LocalOutcome::Stored { bytes, through }) = *result {
        progress.count.bytes += bytes;
        if let Some(rest) = progress.range.after(through) {
            progress.range = rest;
            return count_on(replicas, ctx);
        }
        progress.count.groups += 1;
    }
    progress.next_group();
    count_on(replicas, ctx);
}

/// Gives the next command of each audit that has none in flight.
fn count_on(replicas: &Replicas, ctx: &mut Ctx<'_>) {
    let mut running = std::mem::take(&mut ctx.node_state.audits.running);
    for (volume, progress) in &mut running {
        let path = ctx.node_state.families.get(progress.family).and_then(|readers| readers.path(*volume).cloned());
        while let Some(&group) = progress.groups.last().filter(|_| progress.ticket.is_none()) {
            let base = replicas.current.get(&group).map(|replica| &replica.base);
            match base.filter(|base| base.view.in_sync.contains(&base.me) && !replicas.has_failed(base.me.disk)) {
                Some(base) => {
                    let command =
                        LocalCommand::Stored { group, range: progress.range, path: path.clone(), limit: PAGE_CHUNKS };
                    progress.ticket = Some(ctx.local(group, base.me.disk, command, None));
                }
                None => progress.next_group(),
            }
        }
    }
    ctx.node_state.audits.running = running;
}
