"""The write path: callers submit proposals, and the commit loop commits them in turns.

Start with `committer.py`, which takes one partition's proposals through their phases, and
`commit_loop.py`, which makes the records of all partitions durable together. `staging.py` defines
what a proposal is. Most other modules implement the proposals of one feature.
"""
