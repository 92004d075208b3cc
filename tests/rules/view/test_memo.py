"""What is kept beside a frozen value is worked out once, and bounded."""

from rules.view import memo


def test_the_oldest_results_stay_where_there_is_no_room():
    kept, made = memo.Memo(), []

    def once(key):
        return kept.get_or_compute(key, lambda: made.append(key) or f"result {key}")

    room = memo._MAX_SIZE
    for key in range(room + 3):
        assert once(key) == f"result {key}"
    assert made == list(range(room + 3))
    made.clear()
    for key in range(room - 1):
        once(key)
    assert made == []
    assert once(room - 1) == f"result {room - 1}"
    assert made == [room - 1]
