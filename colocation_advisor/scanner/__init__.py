"""``colocate scan``: a read-only analysis of a cluster's recent history, without configuration."""
