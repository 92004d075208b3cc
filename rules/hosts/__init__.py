"""Host constraints of stream jobs: translate SPL placement clauses into pod affinity and node labels.

`parse` reads a job, and `plan` returns either its pods' rules and pool members or all of its conflicts. The exact
solver needs a clock, so the caller passes it in.
"""
