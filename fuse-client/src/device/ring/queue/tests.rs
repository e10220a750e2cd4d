//! Tests the shared memory without a kernel. The test plays the kernel and the relay.

use super::*;
use crate::device::abi::OUT_HEADER_BYTES;

/// A queue with four slots.
fn rings() -> (Rings, Queue) {
    let rings = Rings::new(2).expect("memory");
    let queue = rings.queue(1);
    (0..4).for_each(|_| _ = queue.add_slot());
    (rings, queue)
}

/// Stores a request as the kernel does. Returns it as `/dev/fuse` would.
fn fill(queue: &Queue, slot: usize, unique: u64, arguments: &[u8], payload: &[u8]) -> Vec<u8> {
    let mut header = [0; IN_HEADER_BYTES];
    header[..4].copy_from_slice(&((IN_HEADER_BYTES + arguments.len() + payload.len()) as u32).to_ne_bytes());
    header[8..16].copy_from_slice(&unique.to_ne_bytes());
    queue.write(slot, field::HEADER, &header);
    queue.write(slot, field::ARGUMENTS, arguments);
    queue.write(slot, field::PAYLOAD, payload);
    queue.write(slot, field::PAYLOAD_LENGTH, &(payload.len() as u32).to_ne_bytes());
    [&header, arguments, payload].concat()
}

fn reply(queue: &Queue, slot: usize) -> (Vec<u8>, Vec<u8>) {
    (queue.view(slot, field::HEADER, OUT_HEADER_BYTES, <[u8]>::to_vec), queue.payload(slot, <[u8]>::to_vec))
}

#[test]
fn the_next_worker_finds_each_request_where_the_last_one_left_it() {
    let (rings, queue) = rings();
    let requests = [0, 1, 2, 3].map(|slot| fill(&queue, slot, 10 + 2 * slot as u64, b"mode", b"name\0"));
    queue.deliver(&[3, 1, 2, 0]);
    assert_eq!(queue.receive(None), Some(vec![3, 1, 2, 0]), "in the kernel's order");
    let taken = [3, 1].map(|slot| queue.take(slot));
    queue.answer(3, 0, [&b"a long "[..], b"reply"].into_iter());
    assert_eq!((queue.is_unanswered(3, taken[0]), queue.is_unanswered(1, taken[1])), (false, true));
    assert_eq!(queue.request(3), requests[3], "writing a reply leaves its request intact");

    let next = Rings::adopt(rings.file().try_clone().expect("a copy")).expect("mapped").queue(1);
    assert_eq!((next.taken(), next.receive(None)), (vec![1], Some(vec![2, 0])));
    assert_eq!(next.request(1), requests[1]);
    assert_eq!([0, 1, 2, 3].map(|slot| queue.collect(slot)), [None, None, None, Some(16)]);
    assert_eq!(reply(&queue, 3), (encode::header(16, 0, 12).to_vec(), b"a long reply".to_vec()));
    assert_eq!(queue.collect(3), None, "a reply is sent once");
    queue.close();
    assert_eq!(next.receive(None), None);
}

#[test]
fn a_reply_that_exceeds_its_slot_becomes_an_error() {
    let (_rings, queue) = rings();
    fill(&queue, 0, 2, b"", b"name\0");
    queue.deliver(&[0]);
    queue.take(0);
    queue.answer(0, 0, [&b"first"[..], &vec![1; PAYLOAD_BYTES - 9]].into_iter());
    assert_eq!(queue.collect(0), Some(2));
    assert_eq!(reply(&queue, 0), (encode::header(2, -libc::EIO, 0).to_vec(), Vec::new()));
}

#[test]
fn a_notification_waits_until_the_kernel_has_the_earlier_replies() {
    let (rings, queue) = rings();
    rings.await_replies();
    queue.announce_replies();
    std::thread::scope(|scope| {
        let waits = scope.spawn(|| rings.await_replies());
        while queue.counter(counter::AWAITED).load(SeqCst) == 0 {
            assert!(!waits.is_finished(), "it did not wait");
            std::thread::yield_now();
        }
        queue.committed(1);
    });
    assert_eq!(queue.counter(counter::AWAITED).load(SeqCst), 0);
}

#[test]
fn a_thread_that_is_about_to_sleep_is_still_awaited_after_a_commit() {
    let (_rings, queue) = rings();
    queue.counter(counter::AWAITED).fetch_add(1, SeqCst);
    queue.committed(0);
    assert_eq!(queue.counter(counter::AWAITED).load(SeqCst), 1, "the next commit must wake it");
}
