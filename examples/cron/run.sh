#!/bin/sh
# Runs each line of the crontab once. An import takes the place of colocate collect, which needs a cluster.
# docs/tutorials/pipeline.md runs colocate collect against a recorded one.
. "$(dirname "$0")/../setup.sh"

colocate import windows ../findings/windows.csv --cluster shop
grep '^[0-9*]' crontab | grep -v 'colocate collect' | cut -d ' ' -f 6- | ADVISOR=$work sh -ex
ls "$work"/*.html
