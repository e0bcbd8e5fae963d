"""What a real Celery application has around it. Nothing here sends data anywhere.

Each monitor appends what it sees to the file "monitors". Only the tests' child processes import this.
"""

import json
import os
import sys
from pathlib import Path

# The folder comes last, so that the environment's own versions win.
sys.path.append(str(Path(sys.prefix, "celery-neighbours")))
os.environ.update(
    DD_TRACE_AGENT_URL=f"unix://{Path.cwd()}/no-agent",
    DD_INSTRUMENTATION_TELEMETRY_ENABLED="0",
    DD_REMOTE_CONFIGURATION_ENABLED="0",
    DD_CRASHTRACKING_ENABLED="0",
    DD_TRACE_STATS_COMPUTATION_ENABLED="0",
    DD_CELERY_DISTRIBUTED_TRACING="1",
)

import ddtrace
import django
import sentry_sdk
from celery import Task
from ddtrace.trace import TraceFilter, tracer
from django.conf import settings
from flask import Flask
from opentelemetry.instrumentation.celery import CeleryInstrumentor
from opentelemetry.sdk.trace import SpanProcessor, TracerProvider
from sentry_sdk.integrations.celery import CeleryIntegration
from sentry_sdk.transport import Transport

SETTINGS = {
    "result_backend": "django_celery_results.backends:DatabaseBackend",
    "task_send_sent_event": True,
    "worker_send_task_events": True,
}
_flask = Flask(__name__)


class FlaskTask(Task):
    """A task class of the kind that Flask's manual recommends."""

    def __call__(self, *args, **kwargs):
        with _flask.app_context():
            return self.run(*args, **kwargs)


def _note(monitor, text):
    with Path("monitors").open("a") as file:
        file.write(json.dumps([monitor, text]) + "\n")


class _Sentry(Transport):
    def capture_envelope(self, envelope):
        for item in envelope.items:
            if item.type == "check_in":
                _note("sentry", f"check-in {item.payload.json['status']}")
            elif item.type == "event":
                _note("sentry", "error")


class _Datadog(TraceFilter):
    def process_trace(self, trace):
        for span in trace:
            _note("ddtrace", span.name)


class _Otel(SpanProcessor):
    def on_end(self, span):
        _note("otel", span.name)


def install():
    options = {"timeout": 30, "transaction_mode": "IMMEDIATE"}
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": "results.db", "OPTIONS": options}
    settings.configure(INSTALLED_APPS=["django_celery_results"], DATABASES={"default": database})
    django.setup()
    sentry_sdk.init(
        dsn="http://key@sentry.invalid/1",
        transport=_Sentry,
        traces_sample_rate=1.0,
        default_integrations=False,
        integrations=[CeleryIntegration(monitor_beat_tasks=True)],
    )
    ddtrace.patch(celery=True)
    tracer.configure(trace_processors=[_Datadog()])
    provider = TracerProvider()
    provider.add_span_processor(_Otel())
    CeleryInstrumentor().instrument(tracer_provider=provider)
