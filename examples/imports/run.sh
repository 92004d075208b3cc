#!/bin/sh
# Imports one tiny file of each format for functions. They show the columns, and are too short to learn from.
. "$(dirname "$0")/../setup.sh"

colocate import activations history.csv --cluster edge
colocate import activations activations.json --cluster edge
colocate import invoker-logs invoker.log --cluster edge
colocate import placements pods.csv --cluster edge
colocate import windows pod-usage.csv --cluster edge
colocate import profiles profiles.csv --cluster edge
colocate import nodes nodes.yaml --cluster edge
