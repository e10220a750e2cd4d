//! The checks of requests that need no state, and the translation into the requests that the leaders see.

pub(crate) mod cluster;
pub(crate) mod translation;
pub(crate) mod volumes;

use holdfast_types::ShardId;
use holdfast_types::limits::{NAME_BYTES_MAX, PATH_BYTES_MAX};
use holdfast_types::pool::parse_pool;
use holdfast_types::sets::parse_replicas;
use holdfast_wire::browsing;
use holdfast_wire::credential::{NewCredential, Scope, check_name};
use holdfast_wire::metadata::{ClientRecord, Request};
use holdfast_wire::moves::{Destination, MoveRequest};
use holdfast_wire::snapshot::SnapshotRequest;
use holdfast_wire::volume::check_new_volume_name;

/// Checks a request before any shard sees it. These rules may tighten, unlike those of `apply`, which replays old logs.
pub(crate) fn check_request(shard: ShardId, request: &Request) -> Result<(), String> {
    let serving = request.route().shard;
    match request {
        _ if serving.map_or(!shard.holds_volumes(), |serving| serving.slot() != shard.slot()) => {
            Err(format!("metadata shard {} does not serve this kind of request", shard.0))
        }
        _ if serving.is_some_and(|serving| serving != shard) => {
            Err(format!("this request belongs to another metadata shard than {}", shard.0))
        }
        Request::CreateVolume { name, .. } => check_new_volume_name(name),
        Request::CreateReplicated { name, replicas, .. } => check_replicas(*replicas).and(check_new_volume_name(name)),
        Request::CreateInPool { name, pool, replicas, .. } => {
            parse_pool(pool)?;
            replicas.map_or(Ok(()), check_replicas).and(check_new_volume_name(name))
        }
        Request::CreateCredential(NewCredential { scope: Scope::Client, .. }) => {
            Err("the role client is built in, and cannot be issued".into())
        }
        // A provisioner could otherwise take the name of a host's credential, and so keep that host from joining.
        Request::CreateCredential(NewCredential { name, scope: Scope::Node { .. }, .. })
            if name.starts_with("host/") =>
        {
            Err("names that begin with host/ are reserved for hosts; choose another name".into())
        }
        Request::CreateCredential(NewCredential { name, scope: Scope::Node { node }, .. }) => {
            check_name(name).and(check_node(node))
        }
        Request::CreateCredential(new) => check_name(&new.name),
        Request::Snapshot(request) => match &**request {
            SnapshotRequest::Create(new) => new.check(),
            SnapshotRequest::CheckGroup(new) | SnapshotRequest::CreateGroup(new) => new.check(),
            SnapshotRequest::Clone { name, .. } => check_new_volume_name(name),
            _ => Ok(()),
        },
        Request::Schedule(request) => request.check(),
        Request::Move(request) => match &**request {
            MoveRequest::Begin { destination: Destination { placement, .. }, .. } => {
                placement.pool.as_deref().map(parse_pool).transpose()?;
                placement.replicas.map_or(Ok(()), check_replicas)
            }
            _ => Ok(()),
        },
        Request::PublishVolume { node, .. } => check_node(node),
        Request::OpenSession { client, .. } if browsing::parent_of(&client.instance).is_some() => {
            Err(format!("the instance name {:?} is reserved; choose another", client.instance))
        }
        // Every metadata server keeps a session's record in memory.
        Request::OpenSession { client, .. } | Request::Attach { client, .. } => check_client(client),
        Request::Resume(resume) | Request::ResumeV2(resume, _) => check_client(&resume.client),
        _ => Ok(()),
    }
}

fn check_replicas(replicas: u32) -> Result<(), String> {
    parse_replicas(&replicas.to_string()).map(drop).map_err(|reason| format!("replicas: {reason}"))
}

fn check_node(node: &str) -> Result<(), String> {
    if node.is_empty() || node.len() > 2 * NAME_BYTES_MAX {
        return Err(format!("a node's name has 1 to {} bytes", 2 * NAME_BYTES_MAX));
    }
    Ok(())
}

fn check_client(client: &ClientRecord) -> Result<(), String> {
    if client.instance.len() > NAME_BYTES_MAX {
        return Err(format!("the instance name is too long: use at most {NAME_BYTES_MAX} bytes"));
    }
    // A path that is not UTF-8 grows to three times its bytes.
    if client.host.len().max(client.mount_point.len()) > 3 * PATH_BYTES_MAX {
        return Err("the host name or the mount point is too long".into());
    }
    Ok(())
}
