//! Tells the metadata servers how this node was started, for the remedies of `holdfast status`.

use crate::control::Control;
use crate::heartbeat::Contact;
use bytes::Bytes;
use holdfast_rpc::Peer;
use holdfast_wire::admin::{AdminAnswer, AdminRequest};
use holdfast_wire::control::ControlMessage;
use holdfast_wire::kind::Kind;
use holdfast_wire::launch::Launched;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// The first pause between attempts. It doubles up to `PAUSE_MAX`, because an older cluster never takes the report.
const PAUSE: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(10);
const DEADLINE: Duration = Duration::from_secs(1);
/// The report is repeated, because a server may crash before it has passed it on, and a restore forgets it. The pause
/// doubles up to `REPEAT_MAX`.
const REPEAT_AFTER: Duration = Duration::from_secs(30);
const REPEAT_MAX: Duration = Duration::from_hours(1);

/// Reports the launch, which the metadata servers pass on to each other. Never ends.
pub(crate) async fn announce(control: Arc<Control>, launched: Launched, mut contact: watch::Receiver<Contact>) {
    let message = AdminRequest::ReportLaunches(vec![launched]).encode();
    let mut pause = REPEAT_AFTER;
    loop {
        // Status must not advise starting a copy that the leader has refused.
        if contact.wait_for(|contact| *contact == Contact::Heard).await.is_ok() {
            deliver(&control, &message).await;
        }
        tokio::time::sleep(pause).await;
        pause = REPEAT_MAX.min(pause * 2);
    }
}

/// Returns once a connected server has taken the message.
async fn deliver(control: &Control, message: &Bytes) {
    let mut pause = PAUSE;
    loop {
        for server in control.peers() {
            if is_taken_by(&server, message).await {
                return;
            }
        }
        tokio::time::sleep(pause).await;
        pause = PAUSE_MAX.min(pause * 2);
    }
}

async fn is_taken_by(server: &Peer, message: &Bytes) -> bool {
    if server.build().is_none() {
        return false;
    }
    let response = server.call(Kind::Admin as u16, message.clone(), Bytes::new(), DEADLINE).await;
    response.is_ok_and(|response| matches!(AdminAnswer::decode(&response.message), Ok(AdminAnswer::Noted)))
}
