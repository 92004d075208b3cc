"""The demo's simulated consistent region drains, resets after a crash, and drains again."""

import re

from jobs.demo.regions import DRAINS, describe_simulation, simulate_region


def test_region_resets_to_last_completed_checkpoint() -> None:
    drained, reset, again = simulate_region()
    assert drained.last_completed_seq_id >= DRAINS
    assert drained.last_completed_seq_id <= reset.last_completed_reset <= reset.last_completed_seq_id
    assert [span.seq_id for span in reset.recent_resets] == [reset.last_completed_reset]
    assert reset.last_completed_seq_id < reset.current_seq_id
    assert again.last_completed_seq_id > reset.last_completed_reset
    assert again.current_reset_attempt == 0  # A completed drain clears the attempt count.


def test_summary_reports_drains_and_reset() -> None:
    assert re.fullmatch(
        r"Simulated a consistent region of 4 .* 20 % packet loss\. It completed \d+ drains, in \d+ ms on average\."
        r" After a PE crashed, it reset to checkpoint \d+ in \d+ ms and then completed checkpoint \d+\.",
        describe_simulation(),
    )
