"""The placement rules. `rules.registry` lists them.

A pair is a row of the model's table of slowdowns: the estimated slowdown of one function (the victim) by another (the
aggressor). A function's co-runners are the functions that run on the same node.
"""
