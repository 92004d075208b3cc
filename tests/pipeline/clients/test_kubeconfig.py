"""The resolved context lets a command reach the same cluster from another shell and directory."""

import os
from pathlib import Path

import pytest

from pipeline.clients.kubeconfig import resolve_context


@pytest.fixture(autouse=True)
def _home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / ".kube").mkdir()
    for name, context in (("a", "first"), ("b", "second"), (".kube/config", "usual")):
        (tmp_path / name).write_text(f"{{current-context: {context}, clusters: [], contexts: [], users: []}}")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("KUBECONFIG", raising=False)
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)


def test_default_file_is_not_named() -> None:
    assert resolve_context(None, None) == ("usual", ())


def test_named_file_becomes_absolute_and_overrides_the_variable(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("KUBECONFIG", "a")
    assert resolve_context(Path("b"), None) == ("second", (str(tmp_path / "b"),))


def test_named_context_comes_with_all_files_of_the_variable(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("KUBECONFIG", os.pathsep.join(["a", "", "~/b"]))
    assert resolve_context(None, None).name == "first"  # as for kubectl
    assert resolve_context(None, "Ann's prod") == ("Ann's prod", (str(tmp_path / "a"), str(tmp_path / "b")))


def test_context_is_unknown_inside_a_cluster(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "10.0.0.1")
    monkeypatch.setattr("pipeline.clients.kubeconfig._SERVICE_ACCOUNT_TOKEN", tmp_path / "a")
    assert resolve_context(None, None) == ("", ())
