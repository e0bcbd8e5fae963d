"""A Flask endpoint behind a token; express_app.js is the same for Express.

It hangs for the event "bad", and for all requests while the file "away" exists. Each job appends
its group and its event's id to the file "jobs".
"""

import time
from pathlib import Path

from flask import Flask, request

app = Flask(__name__)


@app.before_request
def hang_while_away():
    if Path("away").exists():
        time.sleep(3)
        return "", 503
    return None


@app.post("/<path:_way>")
def job(_way):
    if request.headers.get("authorization") != "Bearer letmein":
        return "", 401
    name = request.headers.get("chronos-message-id")
    with Path("jobs").open("a") as file:
        file.write(f"{request.headers.get('chronos-group')} {name}\n")
    if name == "bad":
        time.sleep(3)
    return "", 204
