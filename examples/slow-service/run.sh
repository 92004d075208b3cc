#!/bin/sh
# Asks why shop/checkout was slow. In windows.csv, a Job makes one of its three replicas five times slower for ten minutes.
. "$(dirname "$0")/../setup.sh"

colocate import windows windows.csv --cluster shop
colocate learn
colocate findings --workload shop/checkout --since "2026-01-05 14:00" --until "2026-01-05 14:10"
