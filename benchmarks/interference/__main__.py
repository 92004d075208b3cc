"""``python -m benchmarks.interference``: measure the accuracy of the estimator on simulated clusters."""

import sys

from benchmarks.interference.accuracy import main

sys.exit(main(sys.argv[1:]))
