"""A memo computes each result once and has a bounded size."""

from rules.view import memo


def test_full_memo_keeps_the_oldest_results():
    cache, computed = memo.Memo(), []

    def get(key):
        return cache.get_or_compute(key, lambda: computed.append(key) or f"result {key}")

    max_size = memo._MAX_SIZE
    for key in range(max_size + 3):
        assert get(key) == f"result {key}"
    assert computed == list(range(max_size + 3))
    computed.clear()
    for key in range(max_size - 1):
        get(key)
    assert computed == []
    assert get(max_size - 1) == f"result {max_size - 1}"
    assert computed == [max_size - 1]
