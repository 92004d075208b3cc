"""The robust regression of one function's duration on the functions that shared its node.

Start with `victim.fit_victim`.
"""
