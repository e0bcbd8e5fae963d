"""The demo's default input: the cart reminders, auctions and payments of a made-up shop."""

from typing import Final

from chronosdb.node.commands.demo.sources import Entry, Twist

_NAMES: Final = ("Ann", "Bo", "Chen", "Dara", "Emeka", "Farah", "Gus", "Hana", "Ivo", "Jo", "Kai")
_GOODS: Final = ("telescope", "bicycle", "cello", "typewriter", "tent", "camera", "chess set")
#: Of each kind of event, one in this many has a twist.
_TWIST_EVERY: Final = 8
#: Multiples of this number are spread evenly modulo 1.
_GOLDEN: Final = 0.6180339887


def shop_entries(count: int) -> list[Entry]:
    """Return `count` events at irregular times, in order."""
    times = sorted(int(n * _GOLDEN % 1 * 1e9) for n in range(count))
    return [_entry(n, time) for n, time in enumerate(times)]


def _entry(number: int, time: int) -> Entry:
    serial, kind = divmod(number, 3)
    name = _NAMES[number % len(_NAMES)]
    thing = _GOODS[number % len(_GOODS)]
    lot = 1000 + serial
    cents = 499 + number * 700 % 19_000
    prefix, text, twist = (
        (
            "cart",
            f"reminder  {name} left a {thing} in cart {lot}",
            Twist("cancel", f"reminder  cancelled: {name} checked out cart {lot}"),
        ),
        (
            "lot",
            f"auction   lot {lot} closes: a {thing}",
            Twist("extend", f"auction   extended: {name} bid late on lot {lot}"),
        ),
        (
            "order",
            f"payment   charge ${cents / 100:.2f} for order {lot}",
            Twist("fail", f"payment   declined: order {lot} will be retried"),
        ),
    )[kind]
    return Entry(f"{prefix}-{lot}", time, text, twist if serial % _TWIST_EVERY == 1 else None)
