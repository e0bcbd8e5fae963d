"""Publishes with http.client, which writes the head and each chunk separately."""

import sys
from http.client import HTTPConnection
from urllib.parse import urlsplit

url = urlsplit(sys.argv[1])
event = sys.argv[2].encode()
connection = HTTPConnection(url.netloc)
for body in (event, iter([event[:9], event[9:]])):
    connection.request("POST", url.path, body, {"content-type": "application/json"})
    sys.stdout.buffer.write(connection.getresponse().read())
