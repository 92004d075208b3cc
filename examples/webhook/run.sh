#!/bin/sh
# Starts the server, and sends it a pod as the Kubernetes API server would. Set PORT if 8089 is in use.
. "$(dirname "$0")/../setup.sh"

learn_from_recording
port=${PORT:-8089}
COLOCATE_SERVE__PORT=$port COLOCATE_ADVICE__MODE=prefer COLOCATE_LOG__LEVEL=error colocate serve --no-schedule &
server=$!
trap 'kill "$server" && wait "$server"; rm -rf "$work"' EXIT
python call.py "http://127.0.0.1:$port" review.json
