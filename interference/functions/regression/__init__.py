"""The robust regression of one function's duration on the functions that shared its node.

Start with `victim_fit`, which states the model. In shapes, n counts the victim's activations, q the covariates and m
the aggressors, and p = q + m. Coefficient vectors have the covariates first.
"""
