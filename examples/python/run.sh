#!/bin/sh
# Analyses a DataFrame with the Python API.
. "$(dirname "$0")/../setup.sh"

python analyze.py
