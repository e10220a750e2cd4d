//! The node's adapter for metadata servers and tools of older releases. The rest of the shell uses only current
//! messages, and asks the map's level for a [feature](holdfast_wire::level::Feature).

use holdfast_rpc::Peer;
use holdfast_wire::admin::AdminAnswer;
use holdfast_wire::build::Build;
use holdfast_wire::level::Level;
use holdfast_wire::metadata::Request;

pub(crate) use holdfast_wire::compat::current_response;

/// A request in the form that a server understands. Its build is unknown before the first hello. An older server then
/// refuses the request, and is asked again on its next turn.
pub(crate) fn request_for(server: &Peer, request: Request) -> Request {
    holdfast_wire::compat::request_for(&server.build().unwrap_or(Build::THIS), request)
}

/// Whether a server is known to understand the node's reports.
pub(crate) fn takes_reports(server: &Peer) -> bool {
    server.build().is_some_and(|build| build.speaks(Level::V2))
}

/// An answer in the form that a tool understands.
pub(crate) fn answer_for(tool: &Build, mut answer: AdminAnswer) -> AdminAnswer {
    if let AdminAnswer::Node(held) = &mut answer
        && let Some(known) = holdfast_wire::compat::without_later_fields(tool, &held.map)
    {
        held.map = known;
    }
    answer
}
