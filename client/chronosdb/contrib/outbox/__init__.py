"""The SQL outbox: publish, cancel and reschedule if and only if your SQL transaction commits.

    with session.begin():
        session.add(order)
        outbox.publish(session, "reminders", json={"order": order.id}, after="3d")

Each call is one INSERT, and needs no node. `chronos outbox run` relays the committed rows.
"""

from chronosdb.contrib.outbox.calls import cancel, create_table, publish, reschedule

__all__ = ["cancel", "create_table", "publish", "reschedule"]
