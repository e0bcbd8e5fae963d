"""Views: state that is derived from the log and can be rebuilt from it.

`state.py` owns all views of a partition, and applies each record to them. A view keeps its recent
changes in memory, until a checkpoint saves them to the node's key-value store, called *the store*
here.
"""
