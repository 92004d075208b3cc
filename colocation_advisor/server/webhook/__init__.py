"""The mutating admission webhook.

1. `handler` decodes the review. A request that is no review gets a 4xx status. After any other error, the pod is
   admitted unchanged.
2. `decider` takes the pod through the remaining steps. `trial_plan` determines its role in a trial, and
   `state.refusals` whether a policy refuses its learned terms.
3. `advisor` calls `rules.recommend.evaluate` once, which runs the rules within a deadline and returns the patch. With
   a stale snapshot, it applies only declared requirements.
4. A reinvocation on the webhook's own result gets no patch. Otherwise `burst_spreading` assumes the pod on one of its
   best nodes, so that the next pods of a burst prefer other nodes.
5. `decision_log` writes the decision to the spool, from which the supervisor stores it.

The webhook never computes an outlook. Only ``colocate recommend`` and its route add those.
"""
