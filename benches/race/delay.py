#!/usr/bin/env python3
"""delay - holds every IPv4 packet that arrives on a device for a fixed time. It needs no netem in the kernel.

Netfilter queues each packet and sends its number to this relay, which releases it when the time is up. The relay
copies no payload, keeps the order, and treats UDP and TCP alike. It holds packets on arrival because a packet that is
held on its way out counts against its sender's socket, and TCP would slow down.

Returns once the delay applies, and leaves the relay in the background. Without the relay the device receives nothing,
so no run can lose its delay unnoticed. The rule stays too, so use this only in a network namespace made for the run.
"""

import argparse
import os
import select
import socket
import struct
import subprocess
import sys
import time
from collections import deque

# From linux/netlink.h, linux/netfilter/nfnetlink_queue.h and asm/socket.h.
NETLINK_NETFILTER, SO_RCVBUFFORCE = 12, 33
REQUEST, ACKNOWLEDGE, ERROR = 1, 4, 2
PACKET, CONFIG, VERDICT_BATCH = 0x300, 0x302, 0x303
CONFIG_COMMAND, CONFIG_PARAMETERS, CONFIG_LENGTH, CONFIG_MASK, CONFIG_FLAGS = 1, 2, 3, 4, 5
BIND, COPY_METADATA, KEEP_GSO = 1, 1, 4
PACKET_HEADER, VERDICT_HEADER, ACCEPT = 1, 2, 1
# The netlink header, then netfilter's: address family, version and queue number, which are all 0 here.
HEADER = struct.Struct("=IHHII4x")
ATTRIBUTE = struct.Struct("=HH")

# The kernel drops packets beyond this many. It is more than the send windows of a race hold.
PACKETS_MAX = 32768


def message(kind: int, flags: int, attributes: dict[int, bytes]) -> bytes:
    body = b"".join(
        ATTRIBUTE.pack(ATTRIBUTE.size + len(value), name) + value + bytes(-len(value) % 4)
        for name, value in attributes.items()
    )
    return HEADER.pack(HEADER.size + len(body), kind, flags, 0, 0) + body


def error_number(reply: bytes) -> int:
    return -int.from_bytes(reply[16:20], sys.byteorder, signed=True)


def bind_queue() -> socket.socket:
    queue = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER)
    queue.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, PACKETS_MAX * 2048)
    settings = {
        CONFIG_COMMAND: struct.pack("!BxH", BIND, 0),
        CONFIG_PARAMETERS: struct.pack("!IB", 0, COPY_METADATA),
        CONFIG_LENGTH: struct.pack("!I", PACKETS_MAX),
        CONFIG_MASK: struct.pack("!I", KEEP_GSO),
        CONFIG_FLAGS: struct.pack("!I", KEEP_GSO),
    }
    queue.send(message(CONFIG, REQUEST | ACKNOWLEDGE, settings))
    if number := error_number(queue.recv(4096)):
        raise OSError(number, os.strerror(number))
    return queue


def packet_number(notice: bytes) -> bytes:
    kind = HEADER.unpack_from(notice)[1]
    if kind == ERROR:
        raise OSError(error_number(notice), "the kernel refused to release packets")
    if kind != PACKET or ATTRIBUTE.unpack_from(notice, HEADER.size)[1] != PACKET_HEADER:
        raise ValueError(f"unexpected message from netfilter: {notice.hex()}")
    return notice[HEADER.size + ATTRIBUTE.size :][:4]


def relay(queue: socket.socket, seconds: float) -> None:
    held: deque[tuple[float, bytes]] = deque()
    while True:
        # select takes microseconds, where poll rounds to milliseconds.
        timeout = max(held[0][0] - time.monotonic(), 0) if held else None
        if select.select([queue], [], [], timeout)[0]:
            held.append((time.monotonic() + seconds, packet_number(queue.recv(4096))))
        now, last = time.monotonic(), None
        while held and held[0][0] <= now:
            last = held.popleft()[1]
        if last is not None:
            queue.send(message(VERDICT_BATCH, REQUEST, {VERDICT_HEADER: struct.pack("!I", ACCEPT) + last}))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("device")
    parser.add_argument("milliseconds", type=float)
    arguments = parser.parse_args()
    try:
        queue = bind_queue()
        rule = ["-t", "mangle", "-A", "PREROUTING", "-i", arguments.device, "-j", "NFQUEUE"]
        subprocess.run(["iptables", *rule], check=True)
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"cannot delay packets: {error}. This needs root, iptables, and a kernel with the NFQUEUE target.")
    # On a busy machine, waiting for a core would add to the delay.
    os.nice(-20)
    if os.fork() == 0:
        relay(queue, arguments.milliseconds / 1000)


if __name__ == "__main__":
    main()
