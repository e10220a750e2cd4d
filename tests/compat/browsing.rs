//! The requests with which a mount shows its volume's snapshots. Feature level 5.

use crate::Fixtures;
use holdfast_types::{SessionId, Timestamp, VolumeId};
use holdfast_wire::browsing::{self, Browse, BrowseRequest, ShownSnapshot};
use holdfast_wire::metadata::{Request, Response};
use holdfast_wire::volume::Labels;

#[test]
fn browsing_keeps_its_encoding() {
    let mut fixtures = Fixtures::load("0.5.0-browsing");
    let (parent, id) = (SessionId(2), VolumeId(3));
    let open = BrowseRequest::Open { browse: Browse { parent, snapshot: id }, nonce: 4 };
    fixtures.check("request.browse-list", &Request::Browse(BrowseRequest::List { parent }));
    fixtures.check("request.browse-open", &Request::Browse(open));
    fixtures.check("request.browse-close-all", &Request::Browse(BrowseRequest::CloseAll { parent }));
    let shown = ShownSnapshot { id, name: "monday".into(), created: Timestamp { seconds: 5, nanos: 6 } };
    fixtures.check("response.shown", &Response::Shown(Some(vec![shown])));
    fixtures.check("instance", &browsing::instance(parent));
    let mut labels = Labels::new();
    browsing::set(&mut labels, true);
    fixtures.check("labels", &labels);
    fixtures.finish();
}
