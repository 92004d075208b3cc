"""The remedies, one in each module. `remedies.choice.REMEDIES` says for which cause each is tried.

Each module has a function ``propose(state, findings)``. The findings have the same cause and, for noisy neighbours,
the same aggressor. It returns an `Option`, returns None if the remedy does not apply, or raises `Blocked` with the
reason for the user. It builds its changes with `remedies.edits`, which applies the safety rules.

`rebalance` is different: it answers the findings of all aggressors at once, with the changes from `batch_pool`
and `node_groups`.
"""
