"""Child process for supervisor tests: ``python -m tests.support.child exit CODE | hang FILE``.

In `hang` mode it ignores SIGTERM, starts a grandchild that does the same, and writes both process IDs to FILE.
"""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path


def main(mode: str, argument: str) -> int:
    """Exit with the given code, or hang."""
    if mode == "exit":
        return int(argument)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    script = "import signal, time; signal.signal(signal.SIGTERM, signal.SIG_IGN); time.sleep(600)"
    grandchild = subprocess.Popen([sys.executable, "-c", script])
    temporary = Path(f"{argument}.part")
    temporary.write_text(f"{os.getpid()} {grandchild.pid}")
    temporary.replace(argument)
    time.sleep(600)
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
