"""A name server. Its arguments are its IP address, and a JSON file of names and their addresses."""

import json
import socket
import struct
import sys
from pathlib import Path

_HEADER_BYTES = 12
_IPV4 = 1


def answer(query, records):
    labels = []
    end = _HEADER_BYTES
    while query[end]:
        labels.append(query[end + 1 :][: query[end]].decode())
        end += 1 + query[end]
    known = records.get(".".join(labels))
    found = known if known and query[end + 2] == _IPV4 else []
    header = query[:2] + struct.pack("!5H", 0x8580 if known else 0x8583, 1, len(found), 0, 0)
    rows = (struct.pack("!3HIH4s", 0xC00C, _IPV4, 1, 0, 4, socket.inet_aton(ip)) for ip in found)
    return header + query[_HEADER_BYTES : end + 5] + b"".join(rows)


if __name__ == "__main__":
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.bind((sys.argv[1], 53))
        while True:
            question, asker = server.recvfrom(512)
            server.sendto(answer(question, json.loads(Path(sys.argv[2]).read_text())), asker)
