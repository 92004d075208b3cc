#!/bin/sh
# Finds the noisy neighbour in windows.csv, a simulation in which batch/report slows shop/cart by 50 %.
. "$(dirname "$0")/../setup.sh"

colocate import windows windows.csv --cluster shop
colocate learn
colocate findings
