"""Write three nodes of 32 GiB, their pods, and their usage in the last three hours into a directory.

shop/search uses 700 MiB on each node. Once an hour, batch/report takes 24 GiB of node-1, but requests only 1 GiB.
"""

import json
import sys
import time
from pathlib import Path

MIB = 2**20
NODES = ("node-1", "node-2", "node-3")

directory = Path(sys.argv[1])
start_ms = (int(time.time()) // 60 - 180) * 60_000

status = {"capacity": {"cpu": "8", "memory": "32Gi"}, "conditions": [{"type": "Ready", "status": "True"}]}
nodes = [{"kind": "Node", "metadata": {"name": name, "uid": name}, "status": status} for name in NODES]
(directory / "nodes.json").write_text(json.dumps({"kind": "List", "items": nodes}))

pods = [f"shop/deployment/search,search-{node},{node}" for node in NODES]
placements = ["start,workload,pod,node", *(f"{start_ms},{pod}" for pod in pods)]
(directory / "placements.csv").write_text("\n".join(placements))

windows = ["time,workload,pod,node,cpu_cores,memory_bytes,memory_request_bytes"]
for minute in range(180):
    at_ms = start_ms + 60_000 * minute
    windows += [f"{at_ms},{pod},0.3,{700 * MIB},{1024 * MIB}" for pod in pods]
    if minute % 60 < 10:
        windows.append(f"{at_ms},batch/cronjob/report,report-{minute // 60},node-1,1,{24 * 1024 * MIB},{1024 * MIB}")
(directory / "windows.csv").write_text("\n".join(windows))
