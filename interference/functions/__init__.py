"""The function model, which learns slowdowns from activations. `estimator` is the entry point.

An activation is one execution of a function, and its co-runners are the activations that overlap it on its node. The
function whose duration is modelled is the victim. A code is an index into a list of names, such as the functions.
"""
