"""The mutating admission webhook.

A request passes through `handler` (HTTP and failing open), `cached_decider` (the response cache) and `advisor` (the
rules). Its decision then goes to `decision_log`.
"""
