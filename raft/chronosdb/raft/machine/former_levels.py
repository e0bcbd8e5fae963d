"""The feature levels at which the state machine's rules have changed.

A journal of any release must replay to the state that it had. So an entry that was logged below one
of these levels is applied by the rule of its time. Nothing else may depend on them.
"""

from typing import Final

#: Schedules have their present limit, and can be drafts.
MANY_SCHEDULES: Final = 2
#: New topics are placed by `balance.py`.
BALANCED_PLACEMENT: Final = 3
#: The metadata's clock can go back.
CORRECTED_CLOCK: Final = 4
#: A schedule remembers its last run when it moves to another topic.
MOVED_RUNS: Final = 4
#: A topic records its unclean elections.
UNCLEAN_EPOCHS: Final = 4
#: A split records the time of its commit.
DATED_SPLITS: Final = 6
#: Deleting its last paused group ends a paused restore.
RESTORE_ENDS: Final = 6
