"""Host constraints of stream jobs: translate SPL placement clauses into pod affinity and node labels.

A stream job is a graph of operators written in SPL (Streams Processing Language). Its operators run in processing
elements (PEs), one per pod. Operators with the same colocation token (a user-chosen name) must share a node, and
those with the same exlocation token must not. A unit is a group of PEs that must share a node, or a single PE.

A host pool is a named set of nodes. The planner chooses the members of a fixed-size pool. An exclusive pool reserves
its nodes for the PEs that use it.

`job_parser` reads a job, and `plan` returns either its pods' rules and pool members or all of its conflicts. The
exact solver needs a clock, so the caller passes it in.
"""
