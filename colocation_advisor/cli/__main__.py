"""Run ``colocate`` as ``python -m colocation_advisor.cli``. The supervisor starts its child commands this way."""

import sys

from colocation_advisor.cli.main import main

sys.exit(main())
