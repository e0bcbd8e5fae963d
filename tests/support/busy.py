"""A busy process in virtual time, in which work otherwise takes no time."""

from functools import partial

import trio

from chronosdb.node.runtime.admission import ALLOWANCE


def make_busy(admission, round_s):
    """Use up the allowance, and let the work of each allowance take `round_s`."""
    admission._let_other_work_finish = partial(trio.sleep, round_s)
    admission.take(ALLOWANCE)
