"""The worker runtime, which runs registered functions for delivered events.

`Worker` holds the handlers. Each run has a `Supervisor`, which joins their groups and starts one
task for each call that may run at once. A task loops in `Consumer.serve`: it takes an event from
the handler's `Intake`, calls the handler in a `Slot`, and then acks or nacks the event. `turns`
limits the calls of all handlers together. `signature` and `decoding` build a call's arguments.
"""
