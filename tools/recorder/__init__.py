"""Record real workloads, alone and together, in the form of cluster data for the demo.

``python -m tools.recorder --out DIR`` runs the sessions that are missing in DIR and then writes the recording. Only
`session`, `worker`, `functions` and `machine` run or measure workloads. The other modules transform data.
"""
