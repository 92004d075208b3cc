"""The view of a cluster that the rules read: nodes, pods and the model, stored as arrays.

A pair is the estimated slowdown of one function (the victim) by another (the aggressor). An assumed pod has been
admitted but is not bound yet, and counts on the node on which it is expected.
"""
