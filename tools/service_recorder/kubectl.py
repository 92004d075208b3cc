"""Run kubectl against the cluster of the current kubeconfig."""

import json
import subprocess
from collections.abc import Sequence
from typing import Any


def kubectl(*arguments: str, stdin: str | None = None, exit_codes: Sequence[int] = (0,)) -> str:
    """Return the output of a kubectl command. Raises `CalledProcessError` if it ends with another exit code."""
    result = subprocess.run(["kubectl", *arguments], input=stdin, stdout=subprocess.PIPE, text=True, check=False)
    if result.returncode not in exit_codes:
        raise subprocess.CalledProcessError(result.returncode, result.args)
    return result.stdout


def list_objects(*arguments: str) -> list[dict[str, Any]]:
    """Return the objects that ``kubectl get`` lists with these arguments."""
    return list(json.loads(kubectl("get", *arguments, "-o", "json"))["items"])
