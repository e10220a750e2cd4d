//! Applies session commands: attaching, the steps of the lease on the volume, parking and ending.

use super::absences::{self, Resumption};
use super::reply_cache::live;
use super::resumed::latest;
use super::rows::others;
use super::traces::WHOLE_VOLUME;
use super::{generations, lengths, possible_writes, sparing, times};
use crate::command::LeaseStep;
use crate::error::{Applied, Fail, ensure};
use crate::lease_messages;
use crate::machine::Context;
use crate::ops::{self, Op, settle_bounds};
use crate::revisions::Revision;
use crate::tables::answer;
use crate::tables::entry::COOKIE_FIRST;
use crate::tables::inode::{self, InodeRow};
use crate::tables::lease;
use crate::tables::lock;
use crate::tables::mark;
use crate::tables::session::{self, EndedFloorRow, EndedRow, Phase, SessionRow, VolumeLease, superseding};
use crate::tables::volume::{self, VolumeRow};
use crate::tables::{Key, absence, number_at, taking, versions};
use crate::txn::Txn;
use holdfast_types::{Generation, InjectedBug, InodeId, SessionId, Timestamp, VolumeId, check};
use holdfast_wire::end_reason::EndReason;
use holdfast_wire::footprint::Footprint;
use holdfast_wire::lease::{Rights, Scope};
use holdfast_wire::metadata::{ClientRecord, MetadataError, Response};
use holdfast_wire::namespace::FileKind;
use holdfast_wire::resume::Resume;
use holdfast_wire::volume::VolumeRecord;

/// The number of ended sessions recorded individually. The floor covers older ones.
const ENDED_KEPT: usize = 1024;

/// Attaches a session. `previous` is the one from which its mount resumes.
pub(super) fn attach(
    txn: &mut Txn<'_>,
    context: &Context<'_>,
    session: SessionId,
    record: &VolumeRecord,
    client: &ClientRecord,
    read_only: bool,
    previous: Option<SessionId>,
) -> Applied<Response> {
    if let Some(row) = txn.get::<SessionRow>(&session::key(session))? {
        live(txn, session)?;
        return attached(txn, context, session, &row);
    }
    let floor: EndedFloorRow = txn.get(&session::ended_floor())?.unwrap_or_default();
    let ended: Option<EndedRow> = txn.get(&session::ended(session))?;
    if check!("an ended session cannot attach", ended.is_some() || session <= floor.floor) {
        let reason = ended.map_or_else(|| EndReason::Other("over for long".into()), |row| row.reason);
        return Err(Fail::Unkept(MetadataError::SessionEnded { reason }));
    }
    // Without its row, a former member would use the family's rows as its own.
    let is_in_family = record.origin.is_some() || txn.get_raw(&versions::family(record.id))?.is_some();
    let has_left = is_in_family && txn.get_raw(&versions::member(record.id))?.is_none();
    if has_left || txn.get_raw(&volume::dropped(record.id))?.is_some() {
        return Err(Fail::Unkept(MetadataError::NoVolume { name: record.name.clone() }));
    }
    generations::admits(txn, record.id, client)?;
    let others = others(txn, record.id, session)?;
    // An exclusive session holds the volume lease for as long as it is attached.
    let in_the_way = |row: &SessionRow| {
        client.exclusive
            || row.lease.rights().has(Rights::EXCLUDE_SESSIONS)
            || row.phase != Phase::Attached
            || superseding(client, &row.client).is_some()
    };
    if check!("an attach waits for another session", others.iter().any(|(_, row)| in_the_way(row))) {
        return Err(Fail::Wait);
    }
    if txn.get_raw(&volume::key(record.id))?.is_none() {
        make_root(txn, record, context.stamp);
    }
    // A higher generation ends the absences of the lower ones.
    let is_awaited = |absent, of: &ClientRecord| Some(absent) != previous && superseding(client, of).is_none();
    let gets_lease = others.is_empty()
        && (client.exclusive || !sparing::is_volume_spared(txn, record.id, context.stamp, is_awaited)?);
    let row = SessionRow {
        volume: record.id,
        client: client.clone(),
        read_only,
        phase: Phase::Attached,
        lease: VolumeLease::new(gets_lease),
        parked: None,
    };
    txn.put(session::key(session), &row);
    if !client.instance.is_empty() {
        generations::raise(txn, context, record.id, &client.instance, client.instance_generation)?;
    }
    attached(txn, context, session, &row)
}

/// Attaches a session in place of one that was ended for silence, with the open files and locks of its claim. The inner
/// error is a refusal that has changed rows.
pub(super) fn resume(
    txn: &mut Txn<'_>,
    context: &Context<'_>,
    session: SessionId,
    resume: &Resume,
    footprint: Option<&Footprint>,
) -> Applied<Result<Response, MetadataError>> {
    let Resume { volume: record, client, read_only, claim } = resume;
    let volume = record.id;
    let resumption = Resumption::new(volume, claim, footprint);
    let is_retry = txn.get_raw(&session::key(session))?.is_some();
    if !is_retry && txn.get_raw(&session::ended(session))?.is_none() {
        match resumption.check(txn, client) {
            Err(Fail::Unkept(refusal)) if absences::stop_sparing(txn, volume, claim.previous)? => {
                return Ok(Err(refusal));
            }
            checked => checked?,
        }
    }
    let attached = attach(txn, context, session, record, client, *read_only, Some(claim.previous))?;
    if !is_retry {
        let mut op = Op::new(txn, volume, session, context);
        resumption.restore(&mut op, context.index)?;
        possible_writes::granted(txn, context.index, volume)?;
    }
    resumption.answer(txn, attached).map(Ok)
}

fn attached(txn: &Txn<'_>, context: &Context<'_>, session: SessionId, row: &SessionRow) -> Applied<Response> {
    let root: Option<InodeRow> = txn.get(&inode::key(row.volume, InodeId::ROOT))?;
    let root = root.ok_or_else(|| Fail::Broken(format!("{} has no root", row.volume)))?;
    Ok(lease_messages::attached(root.attributes(InodeId::ROOT, session), &row.lease, context.stamp))
}

pub(crate) fn make_root(txn: &mut Txn<'_>, record: &VolumeRecord, stamp: Timestamp) {
    let root = InodeRow {
        kind: FileKind::Directory,
        mode: 0o755,
        links: 2,
        uid: 0,
        gid: 0,
        rdev: 0,
        size: 0,
        atime: stamp,
        mtime: stamp,
        ctime: stamp,
        btime: stamp,
        generation: Generation(1),
        parent: InodeId::ROOT,
        cookie_next: COOKIE_FIRST,
        trim: None,
        bounds: Vec::new(),
        late: Vec::new(),
        stale_bound: 0,
        emptied_end: 0,
        cuts: 0,
        sparse: false,
        xattrs: false,
        open: None,
    };
    txn.put(inode::key(record.id, InodeId::ROOT), &root);
    let inode_next = InodeId::ROOT.next();
    let row = VolumeRow {
        record: record.clone(),
        inode_next,
        bytes_used: 0,
        inodes_used: 1,
        bytes_granted: 0,
        generation_floor: Generation(0),
    };
    txn.put(volume::key(record.id), &row);
}

/// Applies a step of a session's lease on its volume, unless it is outdated.
pub(super) fn step_lease(
    txn: &mut Txn<'_>,
    context: &Context<'_>,
    session: SessionId,
    step: &LeaseStep,
) -> Applied<Response> {
    let mut row = live(txn, session)?;
    let volume = row.volume;
    let mut op = Op::new(txn, volume, session, context);
    match step {
        // From now on the session reports which file is open when it removes a name. Existing open records stay until
        // it closes them, because an unlink sent before it learned of the lease relies on them.
        LeaseStep::Grant => {
            if !row.lease.is_held() && others(op.txn, volume, session)?.is_empty() {
                op.grant_lease(Scope::Volume, Rights::VOLUME, context.index)?;
            }
        }
        LeaseStep::Recall => {
            if !row.client.exclusive && row.lease.recall() {
                txn.put(session::key(session), &row);
            }
        }
        LeaseStep::Release(release) => {
            if op.release_lease(release)? {
                absences::volume_lease_ended(txn, context, volume, Some(session))?;
            }
        }
    }
    Ok(Response::Done)
}

pub(super) fn end(txn: &mut Txn<'_>, context: &Context<'_>, sessions: &[(SessionId, EndReason)]) -> Applied<Response> {
    for (session, reason) in sessions {
        // An administrator fences the mount, whichever session it has by now.
        let session = &if *reason == EndReason::Fenced { latest(txn, *session)? } else { *session };
        if check!("a fence ends the absence of its mount", *reason == EndReason::Fenced) {
            absences::forget(txn, *session)?;
        }
        match txn.get::<SessionRow>(&session::key(*session))? {
            Some(mut row) => {
                if row.phase == Phase::Attached {
                    absences::ended(txn, context, *session, &row, reason)?;
                    row.phase = Phase::Ending { reason: reason.clone() };
                    txn.put(session::key(*session), &row);
                }
            }
            None => {
                let floor: EndedFloorRow = txn.get(&session::ended_floor())?.unwrap_or_default();
                if *session > floor.floor && txn.get_raw(&session::ended(*session))?.is_none() {
                    txn.put(session::ended(*session), &EndedRow { reason: reason.clone() });
                    forget_oldest(txn)?;
                }
            }
        }
    }
    if context.bugs.has(InjectedBug::ReleasedBeforeFence) {
        give_too_early(txn, context, sessions)?;
    }
    Ok(Response::Done)
}

/// Injected bug: closes a session's files when it ends, before it is fenced.
fn give_too_early(txn: &mut Txn<'_>, context: &Context<'_>, sessions: &[(SessionId, EndReason)]) -> Applied<()> {
    for (session, _) in sessions {
        for (key, _) in txn.prefix(mark::opened_by(*session), usize::MAX)? {
            let (volume, inode) = mark::volume_and_inode(&key);
            Op::new(txn, volume, *session, context).close(inode, false)?;
        }
    }
    Ok(())
}

/// Releases some of a fenced session's resources. The last step removes the session.
pub(super) fn end_step(
    txn: &mut Txn<'_>,
    context: &mut Context<'_>,
    session: SessionId,
    limit: usize,
) -> Applied<Response> {
    let Some(row) = txn.get::<SessionRow>(&session::key(session))? else { return Ok(Response::Done) };
    let Phase::Ending { reason } = row.phase else {
        return Err(Fail::Broken(format!("session {session} is being cleaned up, but is still live")));
    };
    let keeps_holds = Revision::Takings.holds_at(txn.level()?) && txn.get_raw(&absence::key(session))?.is_some();
    let keep_hold = |txn: &mut Txn<'_>, inode| match keeps_holds {
        true => sparing::keep_hold(txn, context.index, row.volume, inode),
        false => Ok(()),
    };
    let mut left = limit.max(1);
    left -= times::hand_over(txn, row.volume, session, &reason, left)?;
    // Release locks before openers, so that a file deleted with its last opener has no locks left.
    while left > 0 {
        let Some((key, _)) = txn.prefix(lock::all_by_session(session), 1)?.into_iter().next() else { break };
        let (volume, inode) = mark::volume_and_inode(&key);
        keep_hold(txn, inode)?;
        let mut op = Op::new(txn, volume, session, context);
        let dropped = op.drop_locks(inode, left)?;
        ensure!(dropped > 0, "{volume}: {session} counts locks on {inode} and holds none");
        left -= dropped;
    }
    for (key, _) in txn.prefix(mark::opened_by(session), left)? {
        let (volume, inode) = mark::volume_and_inode(&key);
        keep_hold(txn, inode)?;
        let mut op = Op::new(txn, volume, session, context);
        lengths::keep_first_content(&mut op, inode, context.index)?;
        op.close(inode, false)?;
        left -= 1;
    }
    for (key, _) in txn.prefix(mark::bounds_of(session), left)? {
        let (volume, inode) = mark::volume_and_inode(&key);
        let has_write_lease = ops::lease_rows::holder(txn, volume, inode)? == Some(session);
        let rights = if has_write_lease { Rights::WRITE } else { row.lease.rights() };
        make_stale(txn, context, volume, inode, session, rights)?;
        left -= 1;
    }
    // After the reservations, so that no other session sees a file before its length recovery has begun.
    for (key, _) in txn.prefix(lease::all_of(session), left)? {
        let (volume, inode) = mark::volume_and_inode(&key);
        keep_hold(txn, inode)?;
        ops::lease_rows::remove(txn, session, volume, inode);
        left -= 1;
    }
    for (key, _) in txn.prefix(mark::staged_by(session), left)? {
        Op::new(txn, row.volume, session, context).discard_staged(&key)?;
        left -= 1;
    }
    for (key, _) in txn.prefix(answer::of(session), left)? {
        txn.remove(key.to_vec());
        left -= 1;
    }
    if left > 0 {
        txn.remove(session::key(session));
        txn.remove(answer::answers(session));
        for marker in [session::squashed(session), taking::strict(session), taking::honors_page_guards(session)] {
            if txn.get_raw(&marker)?.is_some() {
                txn.remove(marker);
            }
        }
        if row.lease.is_held() {
            keep_hold(txn, WHOLE_VOLUME)?;
        }
        txn.put(session::ended(session), &EndedRow { reason });
        forget_oldest(txn)?;
    }
    Ok(Response::Done)
}

/// Turns an ended session's reservation into a stale bound, or passes it to the service for length recovery.
fn make_stale(
    txn: &mut Txn<'_>,
    context: &Context<'_>,
    volume: VolumeId,
    inode: InodeId,
    session: SessionId,
    rights: Rights,
) -> Applied<()> {
    txn.remove(mark::bound(session, volume, inode));
    let row: Option<InodeRow> = txn.get(&inode::key(volume, inode))?;
    let mut row =
        row.ok_or_else(|| Fail::Broken(format!("{volume}: {inode} has a size reservation, but is missing")))?;
    let before = row.charges();
    let bound = row.bound_of(session);
    let reach = row.unbind(session);
    ensure!(reach > 0, "{volume}: {inode} does not list the size reservation of {session}");
    row.stale_bound = row.stale_bound.max(reach);
    let mut op = Op { rights, ..Op::new(txn, volume, session, context) };
    lengths::hand_over(&mut op, inode, &mut row, bound)?;
    settle_bounds(&mut op, inode, &mut row);
    op.charge(before, row.charges(), 0)?;
    op.put_inode(inode, &row);
    Ok(())
}

/// Keeps the table of ended sessions small.
fn forget_oldest(txn: &mut Txn<'_>) -> Applied<()> {
    if txn.ended_sessions()? <= ENDED_KEPT {
        return Ok(());
    }
    if let Some((key, _)) = txn.prefix(Key::of(session::ENDED).done(), 1)?.first() {
        // A restore may have set the floor far above these sessions.
        let before: EndedFloorRow = txn.get(&session::ended_floor())?.unwrap_or_default();
        let floor = before.floor.max(SessionId(number_at(key, 0)));
        txn.put(session::ended_floor(), &EndedFloorRow { floor });
        txn.remove(key.to_vec());
    }
    Ok(())
}

pub(super) fn park(txn: &mut Txn<'_>, context: &Context<'_>, sessions: &[(SessionId, bool)]) -> Applied<Response> {
    for (session, silent) in sessions {
        let Some(mut row) = txn.get::<SessionRow>(&session::key(*session))? else { continue };
        if row.parked.is_some() != *silent {
            row.parked = silent.then_some(context.stamp);
            txn.put(session::key(*session), &row);
        }
    }
    Ok(Response::Done)
}
