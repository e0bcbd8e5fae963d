"""Reminders on trio, which can be rescheduled or cancelled until they are sent."""

import sys

import trio

from chronosdb.client import Client, Delivery, connect

TOPIC = "reminders"


async def remind(db: Client, appointment: str, text: str, after_s: float) -> None:
    """Schedule a reminder. The message id makes this safe to repeat after a crash or timeout."""
    result = await db.publish(TOPIC, text.encode(), message_id=appointment, after=after_s)
    print(f"{appointment}: {'known already' if result.duplicate else 'noted'}")


async def send(event: Delivery) -> None:
    """Simulate sending a notification by printing it."""
    await trio.sleep(0.01)
    print(f"{event.message_id}: {event.payload.decode()}")


async def work(db: Client, last: str) -> None:
    """Send due reminders, stopping after `last`. A real service would keep running."""
    async with db.consume(TOPIC, group="senders") as events:
        async for event in events:
            try:
                async with event:  # Acks on success, nacks on an exception.
                    await send(event)
            except OSError as error:  # The event is retried later; continue with the next.
                print(f"{event.message_id}, attempt {event.attempt}: {error}")
            else:
                if event.message_id == last:
                    return


async def main(address: str) -> None:
    """Schedule three reminders, reschedule one, cancel one, and send the remaining two."""
    async with connect(address) as db, trio.open_nursery() as nursery:
        await db.create_topic(TOPIC)
        nursery.start_soon(work, db, "barber")

        await remind(db, "dentist", "You are expected at ten.", after_s=0.3)
        await remind(db, "dentist", "You are expected at ten.", after_s=0.3)
        await remind(db, "barber", "Tomorrow at noon.", after_s=3600)
        await remind(db, "bank", "Bring your passport.", after_s=3600)

        print("barber:", (await db.reschedule(TOPIC, "barber", after=0.6)).outcome)
        print("bank:", (await db.cancel(TOPIC, "bank")).outcome)


if __name__ == "__main__":
    trio.run(main, sys.argv[1] if sys.argv[1:] else "127.0.0.1:9000")
