#!/bin/sh
# Takes a consistent region through a checkpoint, a failure and a reset.
. "$(dirname "$0")/../setup.sh"

python replay.py ../host-constraints/job.yaml
