"""Two switch ports that carry one tagged VLAN, because the machine's kernel may lack 802.1Q.

Usage: trunk.py TAP VLAN OWN_PORT QEMU_PORT...
QEMU exchanges each frame as a UDP datagram on loopback. The TAP device has the same frames without the tag.
"""

import fcntl
import os
import select
import socket
import struct
import sys

TUNSETIFF = 0x400454CA
IFF_TAP_NO_PI = 0x1002
TAG_AT = 12


def main(name: str, vlan: int, own_port: int, *qemu_ports: int) -> None:
    tap = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tap, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP_NO_PI))
    udp = socket.socket(type=socket.SOCK_DGRAM)
    udp.bind(("127.0.0.1", own_port))
    tag = struct.pack("!HH", 0x8100, vlan)
    while True:
        for ready in select.select([tap, udp.fileno()], [], [])[0]:
            frame = os.read(ready, 65536)
            if ready == tap:
                for port in qemu_ports:
                    udp.sendto(frame[:TAG_AT] + tag + frame[TAG_AT:], ("127.0.0.1", port))
            elif frame.startswith(tag, TAG_AT):
                os.write(tap, frame[:TAG_AT] + frame[TAG_AT + len(tag) :])


main(sys.argv[1], *map(int, sys.argv[2:]))
