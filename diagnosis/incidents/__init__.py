"""Explains single occurrences of harm by accounting: what ran short, who suffered from it, and whose usage grew.

`procedure` is the starting point, and `shortages.resources` has what differs between resources.
``docs/explanation/incidents.md`` describes the method and its limits.
"""
