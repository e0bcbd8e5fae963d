"""Sends HTTP responses within the node's output budget and a time limit."""

from __future__ import annotations

from contextlib import ExitStack, closing
from typing import Final

import trio

from chronosdb.node.frontends.http.asgi import App, Message, Receive, Scope, Send
from chronosdb.node.runtime.budget import STEP_BYTES, Budget, Share

_TURN: Final = "chronosdb.turn"


async def wait_for_turn(scope: Scope, budget: Budget) -> None:
    """Wait until a request may build a large response. Its turn lasts until that is being sent."""
    if _TURN in scope:
        scope[_TURN].enter_context(await budget.turn())


def within_budget(app: App, budget: Budget, timeout_s: float) -> App:
    """Charge the responses of `app` to `budget`, and abandon those that the client does not read.

    The server closes a connection whose response was left incomplete.
    """

    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        abandon = trio.CancelScope()
        share = Share(budget, abandon.cancel)
        turn = ExitStack()

        async def send_in_steps(message: Message) -> None:
            body = message.get("body", b"")
            if not body:
                await send(message)
                return
            share.resize(len(body))
            turn.close()
            abandon.relative_deadline = timeout_s
            for start in range(0, len(body), STEP_BYTES):
                more = start + STEP_BYTES < len(body) or message.get("more_body", False)
                await send({**message, "body": body[start : start + STEP_BYTES], "more_body": more})
                share.progressed()
            abandon.deadline = float("inf")
            share.resize(0)

        with abandon, turn, closing(share):
            await app({**scope, _TURN: turn}, receive, send_in_steps)

    return serve
