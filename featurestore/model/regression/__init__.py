"""The robust regression of one function's duration on the functions that shared its node.

Start with `victim_fit.fit_victim`.
"""
