#!/bin/sh
# Lists what each recorded function uses, and whether it is noisy or sensitive.
. "$(dirname "$0")/../setup.sh"

learn_from_recording
colocate workloads
colocate workloads --functions
