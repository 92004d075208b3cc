#!/bin/sh
# Translates a stream job's placement clauses into affinity. Add -o yaml to see the pods.
. "$(dirname "$0")/../setup.sh"

colocate streams plan -f job.yaml --nodes nodes.yaml
