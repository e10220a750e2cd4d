//! The request that records a metadata server's new address. Feature level 5.

use crate::Fixtures;
use holdfast_types::ServerId;
use holdfast_wire::hosts::HostRequest;
use holdfast_wire::metadata::Request;

#[test]
fn a_moved_server_keeps_its_encoding() {
    let mut fixtures = Fixtures::load("0.5.0-moved-servers");
    let request = HostRequest::MoveServer { server: ServerId(2), address: "a:1".into() };
    fixtures.check("request.hosts.move-server", &Request::Hosts(request));
    fixtures.finish();
}
