#!/bin/sh
# Checks release.yaml against a generated cluster of three nodes, and prints the fixes as a Kustomize patch.
. "$(dirname "$0")/../setup.sh"

python history.py "$work"
colocate import nodes "$work/nodes.json" --cluster shop >/dev/null
colocate import placements "$work/placements.csv" --cluster shop >/dev/null
colocate import windows "$work/windows.csv" --cluster shop >/dev/null
colocate learn >/dev/null 2>&1
colocate recommend -f release.yaml
colocate recommend -f release.yaml -o kustomize
