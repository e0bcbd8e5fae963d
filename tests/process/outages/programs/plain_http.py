"""An HTTP client without a library's retries: it sends each request at most once."""

import http.client
import json
import select
import ssl
from urllib.parse import urlsplit

import jobs

HEADERS = {"content-type": "application/json"}
if jobs.CREDENTIALS:
    HEADERS["authorization"] = f"Bearer {jobs.SETTINGS['token']}"
TRUST = ssl.create_default_context(cafile=jobs.SETTINGS["ca"]) if jobs.CREDENTIALS else None


class Caller:
    """Uses the first URL of a route that accepts a connection, and notes how each request ends."""

    def __init__(self, name, route, *, keeps_connection=True):
        self._name = name
        self._urls = [urlsplit(url) for url in jobs.SETTINGS["routes"][route]]
        self._keeps_connection = keeps_connection
        self._connection = None
        self._prefix = ""

    def post(self, path, body, job_id=None):
        """Return the status and the body of the response. The status is 0 if none came."""
        began_ms = jobs.now_ms()
        try:
            status, data = self._exchange(path, json.dumps(body).encode())
            error = "" if status < 300 else f"{status} {' '.join(data.decode().split())[:300]}"
        except (OSError, http.client.HTTPException) as failure:
            status = 0
            data = b""
            error = repr(failure)
        if not (status and self._keeps_connection):
            self.close()
        jobs.note_request(self._name, job_id, began_ms, error)
        return status, data

    def close(self):
        if self._connection:
            self._connection.close()
        self._connection = None

    def _exchange(self, path, body):
        if not self._is_open():
            self._connect()
        self._connection.request("POST", f"{self._prefix}/api/v1{path}", body, HEADERS)
        response = self._connection.getresponse()
        return response.status, response.read()

    def _is_open(self):
        """Look for the server's close before reusing a connection, as connection pools do."""
        socket = self._connection and self._connection.sock
        return socket and not select.select([socket], [], [], 0)[0]

    def _connect(self):
        for url in self._urls:
            self.close()
            if url.scheme == "https":
                self._connection = http.client.HTTPSConnection(url.netloc, context=TRUST)
            else:
                self._connection = http.client.HTTPConnection(url.netloc)
            self._connection.timeout = 100
            self._prefix = url.path
            try:
                return self._connection.connect()
            except OSError:
                continue
        raise ConnectionRefusedError("no address accepts a connection")
