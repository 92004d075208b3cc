"""The mutating admission webhook.

A request passes through `handler` (HTTP and failing open) and `decider`, which calls `advisor` (the rules) and
`burst_spreading`. Its decision then goes to `decision_log`.
"""
