# Every run.sh starts with this file. It finds the command, and gives the example a store that is deleted afterwards.
set -eu
cd "$(dirname "$0")"
PATH=$PWD/../../.venv/bin:$PATH
command -v colocate >/dev/null || make -C ../.. install

# Your own settings must not point an example at a real store.
for name in $(env | sed -n 's/^\(COLOCATE_[A-Z0-9_]*\)=.*/\1/p'); do unset "$name"; done
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
trap 'exit 130' INT TERM
export COLOCATE_STORE__PATH="$work/colocation.duckdb"

# Fills the store from the demo's recording of OpenWhisk.
learn_from_recording() {
  echo "Learning from the demo's recording; this takes about 20 seconds." >&2
  colocate demo --directory "$work" >/dev/null
  export COLOCATE_ADVICE__STALE_AFTER=36500d  # The recording is old.
}
