#!/bin/sh
# Ranks the recorded nodes for pod.yaml, and prints the anti-affinity for deployment.yaml as a Kustomize patch.
. "$(dirname "$0")/../setup.sh"

learn_from_recording
colocate recommend -f pod.yaml -v
colocate recommend -f deployment.yaml -o kustomize
