#!/bin/sh
# Chooses a drive for each volume of a StatefulSet.
. "$(dirname "$0")/../setup.sh"

colocate disks plan -f web.yaml --state state
