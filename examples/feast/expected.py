"""Save the load that each node had when an activation started there, as the advisor's FeatureStore returns it."""

import sys

from colocation_advisor import FeatureStore

store = FeatureStore()
rows = store.read("activations")[["activation_id", "node", "time"]]
# Feast returns one row for each node and time.
store.add_features(rows.drop_duplicates(["node", "time"])).to_parquet(sys.argv[1])
