#!/bin/sh
# Ranks two clusters for an application, and writes its hardware requirements into its manifest.
. "$(dirname "$0")/../setup.sh"

colocate hpa place -f intents.yaml --cluster edge --nodes edge.yaml --cluster hub --nodes hub.yaml --explain
colocate hpa apply -f intents.yaml -m manifests.yaml --cluster edge --nodes edge.yaml
