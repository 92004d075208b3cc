#!/bin/sh
# Runs each line of the crontab once. An import takes the place of colocate collect, which needs a cluster.
. "$(dirname "$0")/../setup.sh"

colocate import windows ../findings/windows.csv --cluster shop
grep '^[0-9*]' crontab | grep -v 'colocate collect' | cut -d ' ' -f 6- | ADVISOR=$work sh -ex
ls "$work"/*.html
