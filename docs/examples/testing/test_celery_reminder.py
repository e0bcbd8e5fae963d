"""A Celery task has a countdown of thirty days, and its test skips them."""

from celery import Celery
from celery.contrib.testing.worker import start_worker

app = Celery("shop")
mails = []


@app.task(acks_late=True)  # An early ack would count as handled before the task has run.
def remind(order):
    mails.append(f"How was order {order}?")


def test_a_reminder_comes_after_thirty_days(chronos_node):
    app.conf.broker_url = f"chronos://{chronos_node.address}"
    with app, start_worker(app, perform_ping_check=False):
        remind.apply_async([7], countdown=30 * 86_400)
        chronos_node.advance(days=29)
        chronos_node.wait_until_handled("celery")
        assert mails == []
        chronos_node.advance(days=1)
        chronos_node.wait_until_handled("celery")
        assert mails == ["How was order 7?"]
