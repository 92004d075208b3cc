"""The text and the HTML of a trial show its evidence, and claim no more than its design allows."""

from collections.abc import Callable
from datetime import timedelta

import pytest

from colocation_advisor.report.render.plots import render_gain_plot
from colocation_advisor.report.trials.trial import format_trial_status
from colocation_advisor.report.trials.trial_html import render_trials
from featurestore.records.trials import GainPoint, Interval, TrialResult, TrialStatus
from tests.support.services.sample_trials import NOW, halted_status, sample_result, sample_status

Render = Callable[[TrialStatus], str]


def terminal_text(status: TrialStatus) -> str:
    return " ".join(format_trial_status(status, NOW).split())


def html_text(status: TrialStatus) -> str:
    return " ".join(" ".join(render_trials([status], NOW, 3).itertext()).split())


both_media = pytest.mark.parametrize("render", [terminal_text, html_text])


@both_media
def test_shows_gain_history_arms_and_cost(render: Render) -> None:
    text = render(sample_status(sample_result(0.1)))
    assert "Advised pods are at least 4.0 % faster than held-out pods." in text
    assert "Gain +10.0 % (95 % interval +4.0 to +16.0), from 250 pods" in text
    assert "2026-03-01 09:00 50 +10.0 % -20.0 to +40.0 %" in text
    assert "2026-03-03 01:00 250 +10.0 % +4.0 to +16.0 %" in text
    assert "Advised Held out Pods enrolled 208 52 Pods measured 200 50 Stayed Pending 2 (1.0 %) 0" in text
    assert "Median time to schedule 1.5 s 0 s Nodes used 19 12" in text
    assert "Time to a result" not in text
    assert "Next step" in text and "Next step" not in render(halted_status())


@both_media
@pytest.mark.parametrize(("namespace", "scope"), [("", "cluster"), ("shop", "namespace")])
def test_only_a_switchback_speaks_of_the_whole_scope(render: Render, namespace: str, scope: str) -> None:
    claim = f"The {scope} as a whole is at least 4.0 % faster"
    assert claim in render(sample_status(sample_result(), namespace=namespace, design="switchback", period_s=21_600))
    holdout = render(sample_status(sample_result(), namespace=namespace))
    assert claim not in holdout
    assert "Advised pods against held-out pods" in holdout


@both_media
def test_a_gain_despite_displacement_is_that_of_both_arms(render: Render) -> None:
    text = render(sample_status(sample_result(0.1, displacement=0.3)))
    assert "Advised and held-out pods together are at least 4.0 % faster" in text
    assert "may explain 30 %" in text
    assert "Displacement" not in render(sample_status(sample_result(0.1)))


@both_media
def test_estimate_without_a_verdict_is_no_claim(render: Render) -> None:
    text = render(sample_status(sample_result(0.04)))
    assert "No result yet. The interval includes zero." in text
    assert "Time to a result about 3 d" in text
    assert "% faster" not in text
    assert "Time to a result" not in render(sample_status(sample_result(0.04), state="stopped", ended=NOW))


@both_media
@pytest.mark.parametrize("result", [None, TrialResult(at=NOW, reason="no pod has been enrolled")])
def test_new_trial_has_no_verdict(render: Render, result: TrialResult | None) -> None:
    text = render(sample_status(result))
    assert "No result yet." in text
    assert "interval" not in text


@both_media
def test_halt_and_its_reset_command_precede_the_verdict(render: Render) -> None:
    text = render(halted_status())
    assert text.index("colocate trial reset --cluster c1 --namespace shop") < text.index("% slower")


def test_old_result_of_a_running_trial_is_marked() -> None:
    assert "colocate doctor" not in terminal_text(sample_status(sample_result()))
    assert "(5 h ago;" in terminal_text(sample_status(sample_result(at=NOW - timedelta(hours=5))))


def test_text_fits_100_columns_and_cannot_control_the_terminal() -> None:
    wide = sample_result(-1e9, gain=Interval(-1e9, -1e300, 1.0), reason="a long reason " * 20)
    text = format_trial_status(sample_status(wide, cluster="\x1b[2J", namespace="n" * 63), NOW)
    assert max(map(len, text.splitlines())) <= 100
    assert "\x1b" not in text


def test_plot_places_band_and_gain_relative_to_zero() -> None:
    history = [GainPoint(NOW + timedelta(hours=hour), 50, Interval(0.1, -0.1, 0.4)) for hour in (0, 1)]
    plot = render_gain_plot(history)
    paths = {path.get("class"): path.get("d") for path in plot.iter("path")}
    # The axis runs from +40 % to -10 % over 190 pixels, and starts 8 pixels from the top.
    assert paths == {"band": "M0 0 1000 0 1000 190 0 190Z", "gain": "M0 114 1000 114"}
    assert [line.get("y1") for line in plot.iter("line") if line.get("class") == "zero"] == ["160"]
    assert [path.get("d") for path in render_gain_plot(history[:1]).iter("path")] == list(paths.values())
