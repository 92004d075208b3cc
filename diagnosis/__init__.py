"""Explain harm: incidents, how much a victim felt, where the time went, and which cause is to blame.

The results are findings, the proofs of their fixes, and the problems that users see. Nothing here advises a change.
"""
