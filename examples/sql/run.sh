#!/bin/sh
# Queries the documented views.
. "$(dirname "$0")/../setup.sh"

colocate import windows ../findings/windows.csv --cluster shop >/dev/null
colocate learn >/dev/null
colocate sql "$(cat time_lost.sql)"
