"""Storing events: from what a caller says to columns on their way.

Single events gather (`auto_batching.py`), batches go at once (`publisher.py`), and `buffered.py` makes
batches of what comes one by one.
"""
