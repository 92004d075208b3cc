"""Run ``colocate`` as ``python -m jobs.cli``. The supervisor starts its child commands this way."""

import sys

from jobs.cli.main import main

sys.exit(main())
