//! A new worker leaves a mount alone that release 0.2.0 has started with FUSE over io_uring.

use holdfast_tests::command::holdfast;
use holdfast_tests::{Cluster, Options};
use rustix::fd::AsFd;
use rustix::net::{
    AddressFamily, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags, SocketFlags, SocketType,
};
use std::io::IoSlice;
use std::mem::MaybeUninit;
use std::process::Command;

fn smallest() -> Options {
    Options { metadata: 1, storage: 1, replicas: 1, ..Options::default() }
}

/// The test plays the supervisor of release 0.2.0, so it needs no kernel that offers the queues.
#[test]
fn a_new_worker_declines_a_mount_that_uses_queues() {
    let cluster = Cluster::prepare(&smallest()).expect("prepared");
    let (supervisor, worker) =
        rustix::net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)
            .expect("a pair");
    let placeholder = std::fs::File::open("/dev/null").expect("opened");
    let descriptors = [placeholder.as_fd(); 5];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(5))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&descriptors));
    let keep = IoSlice::new(b"keep buffer record ring-device-0 ring-device-1 rings");
    rustix::net::sendmsg(&supervisor, &[keep], &mut control, SendFlags::empty()).expect("sent");
    let begin = format!("begin {} 0 0 0", std::process::id());
    rustix::net::send(&supervisor, begin.as_bytes(), SendFlags::empty()).expect("sent");

    let ended = Command::new(holdfast().expect("built"))
        .args(["mount", "--worker", "-o", "io_uring", "--cluster"])
        .arg(cluster.file())
        .arg("main")
        .arg(cluster.folder().join("point"))
        .stdin(worker)
        .output()
        .expect("it runs");

    let log = String::from_utf8_lossy(&ended.stderr);
    assert_eq!(ended.status.code(), Some(1), "the supervisor goes back after an exit with a status: {log}");
    assert!(log.contains("uses FUSE over io_uring") && log.contains("mount it again"), "{log}");
    let (length, _) = rustix::net::recv(&supervisor, &mut [0; 256], RecvFlags::DONTWAIT).expect("the socket's end");
    assert_eq!(length, 0, "any message could make the supervisor end the mount");
}
