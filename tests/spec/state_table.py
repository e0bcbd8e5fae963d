"""The manual's tables of what each operation does to an event in each state, computed by the model.

`python -m tests.spec.state_table` rewrites them.
"""

import re
from pathlib import Path

from tests.spec.model import Content, Model, Settings

PAGE = Path(__file__).parents[2] / "docs/pending.md"
_TABLE = re.compile(r"(?<=<!-- generated: states -->\n\n).*?(?=\n<!-- end: states -->)", re.DOTALL)
_EVENT = Content("id", "key", 1, at=0.5, expires=9.5)
_SUCCESSOR = Content("id", "key", 2, at=20.5, until="started")

#: The steps that lead from a publish to each state, in a topic with one group.
_PATHS = {
    "pending": "",
    "waiting": "fire",
    "running": "fire deliver",
    "retrying": "fire deliver fail",
    "acked": "fire deliver ack",
    "dead": "fire deliver reject",
    "expired": "fire expire",
    "cancelled": "cancel",
    "withdrawn": "fire withdraw",
    "stopped": "fire deliver stop fail",
    "erased": "erase",
}
_STEPS = {
    "fire": lambda model, *_: model.advance(1),
    "expire": lambda model, *_: model.advance(9),
    "cancel": lambda model, *_: model.cancel("id", "key"),
    "withdraw": lambda model, *_: model.cancel("id", "key", "queued"),
    "stop": lambda model, *_: model.cancel("id", "key", "running"),
    "erase": lambda model, *_: model.erase("key"),
    "deliver": Model.deliver,
    "ack": Model.ack,
    "fail": lambda model, *held: model.fail(*held, "", retry_at=5.5),
    "reject": lambda model, *held: model.fail(*held, "", final=True),
}
#: Three tables fit the page. Each operation returns the answers that the model allows.
_CHANGES = {
    "`publish` again": lambda model: {model.publish(_EVENT).split()[0]},
    "`publish(replace=True)`": lambda model: {model.replace(Content("id", "key", 2, at=20.5))},
    '`publish(if_pending="keep")`': lambda model: {model.keep(_EVENT).split()[0]},
    "`reschedule`": lambda model: model.reschedule("id", "key", 5.5),
}
_UNTIL_STARTED = {
    '`publish(replace=True, until="started")`': lambda model: {model.replace(_SUCCESSOR)},
    '`publish(if_pending="keep", until="started")`': lambda model: {
        model.keep(_SUCCESSOR).split()[0]
    },
}
_CANCELS = {
    "`cancel`": lambda model: model.cancel("id", "key"),
    "`cancel(queued=True)`": lambda model: model.cancel("id", "key", "queued"),
    "`cancel(retries=True)`": lambda model: model.cancel("id", "key", "retries"),
    "`cancel(running=True)`": lambda model: model.cancel("id", "key", "running"),
}


def _state(model):
    event = model.events[0]
    if event.erased:
        return "erased"
    return model.state(model.groups["g"], event) if event.state == "fired" else event.state


def _cell(state, operation):
    model = Model(Settings())
    model.create_group("g", "shared", "native", "earliest")
    model.publish(_EVENT)
    for step in _PATHS[state].split():
        _STEPS[step](model, model.groups["g"], model.events[0])
    assert _state(model) == state
    answer = " or ".join(sorted(operation(model)))
    if _state(model) == "running" and model.groups["g"].outcomes[model.events[0]].is_stopping:
        model.release(model.groups["g"], model.events[0])  # As its handler does, once it is told.
    return answer if _state(model) == state else f"{answer} → **{_state(model)}**"


def _table(operations):
    rows = [["State", *operations], ["---"] * (1 + len(operations))]
    alike = {}
    for state in _PATHS:
        cells = tuple(_cell(state, one) for one in operations.values())
        alike.setdefault(cells, []).append(state)
    rows += [[", ".join(states), *cells] for cells, states in alike.items()]
    return "".join(f"| {' | '.join(row)} |\n" for row in rows)


def current_page():
    tables = "\n".join(map(_table, (_CHANGES, _UNTIL_STARTED, _CANCELS)))
    page, count = _TABLE.subn(tables, PAGE.read_text())
    assert count == 1
    return page


if __name__ == "__main__":
    PAGE.write_text(current_page())
