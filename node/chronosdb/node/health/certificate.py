"""The problems and metrics of a node's TLS certificate."""

import datetime as dt

from chronosdb.node.health.report import expires_soon
from chronosdb.node.monitoring.metric import Metric, single_metric
from chronosdb.node.runtime.clocks.clock import Clock
from chronosdb.node.tls.files import TlsFiles
from chronosdb.node.tls.node_tls import NodeTls
from chronosdb.wire.messages import Problem
from chronosdb.wire.problems import ProblemKind


async def certificate_problems(files: TlsFiles, clock: Clock, node: str) -> list[Problem]:
    """Report a certificate that is invalid or expires soon, and files that failed to reload."""
    current = files.current
    now_ms = clock.now_ms()
    subject = f"the TLS certificate of node {node}"
    remedy = f"replace {files.cert} and its key, which needs no restart"
    found = {}
    if invalidity := current.invalidity(now_ms):
        found[ProblemKind.CERTIFICATE_INVALID] = f"{subject} {invalidity}: {remedy}"
    elif expires_soon(current.starts_ms, current.expires_ms, now_ms):
        expires = dt.datetime.fromtimestamp(current.expires_ms / 1000, dt.UTC)
        found[ProblemKind.CERTIFICATE_EXPIRING] = (
            f"{subject} expires on {expires:%Y-%m-%d %H:%M} UTC: {remedy}"
        )
    if files.reload_error:
        found[ProblemKind.CERTIFICATE_NOT_RELOADED] = (
            f"{subject} was not reloaded: {files.reload_error}; fix this before the next restart"
        )
    return [kind.problem(message, node=node) for kind, message in found.items()]


def tls_metrics(tls: NodeTls) -> list[Metric]:
    """Return the TLS metrics; there are none if TLS is off."""
    if tls.files is None or tls.acceptor is None:
        return []
    return [
        single_metric(
            "tls_certificate_expiry_timestamp_seconds",
            "Unix time at which the certificate in use, or one of its intermediates, expires.",
            tls.files.current.expires_ms / 1000,
        ),
        single_metric(
            "tls_plaintext_connections",
            "Open incoming connections that do not use TLS.",
            len(tls.acceptor.plaintext),
        ),
    ]
