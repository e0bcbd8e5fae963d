"""A row of the table of public operations."""

from dataclasses import KW_ONLY, dataclass, field


class Exempt(str):
    """Why a harness leaves an operation out."""

    __slots__ = ()


@dataclass(frozen=True)
class Operation:
    """How each harness covers some methods and routes. A call's name begins with one of theirs."""

    #: Such as "dlq.retry http.retry_dead_letters". A route has the name of its handler.
    names: str
    #: The step or check in `tests.spec.rules.Rules`.
    rule: str | Exempt
    #: The feature in `tests.handlers.pairs.FEATURES`.
    step: str | Exempt
    _: KW_ONLY
    #: For `tests/costs/growth`: calls whose work follows the store, in steps within one budget.
    bulk: dict = field(default_factory=dict)
    #: For the same: calls about one event or key, whose cost does not follow the store.
    single: dict = field(default_factory=dict)
    #: Why some of the names have neither.
    no_growth: Exempt | None = None
    #: For `tests/costs/operations`: calls whose requests are counted.
    costs: dict = field(default_factory=dict)
    #: For the same: calls that name as many events as the site's shape says.
    many: dict = field(default_factory=dict)
    #: Why some of the names have neither.
    no_costs: Exempt | None = None
