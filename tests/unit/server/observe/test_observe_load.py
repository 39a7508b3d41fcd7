"""A node's push and pull counters, and the rates derived from them."""

from __future__ import annotations

from paramserver.server.observe.load import MODELS_MAX, NAMES, WINDOW_S, Load, Rates


def test_counts_are_kept_by_group() -> None:
    load = Load()
    load.of(1).pushes += 2
    load.of(2).pulled_bytes += 7
    assert (load.of(1).pushes, load.of(1).pulled_bytes, load.of(2).pulled_bytes) == (2, 0, 7)


def test_rates_cover_a_sliding_window() -> None:
    """The push rate follows a drop from 10 to 3 per second, and reaches zero after an idle window."""
    load = Load()
    assert load.rates(1) == Rates()
    for second in range(30):
        load.of(1).pushes += 10 if second < 15 else 3
        load.of(1).pushed_bytes += 1000
        load.sample(100.0 + second)
        if second == 14:
            assert load.rates(1).pushes == 10.0
    assert load.rates(1) == Rates(pushes=3.0, pushed_bytes=1000.0)
    for second in range(WINDOW_S):
        load.sample(130.0 + second)
    assert load.rates(1) == Rates(), "the group was idle for the entire window"
    assert load.rates(7) == Rates()


def test_rate_of_a_new_group_is_measured_from_zero() -> None:
    load = Load()
    load.sample(0.0)
    load.of(4).pulls += 30
    load.sample(3.0)
    assert load.rates(4).pulls == 10.0
    assert len(NAMES) == 5


def test_published_versions_do_not_evict_an_active_models_counters() -> None:
    """One model keeps pushing while twice MODELS_MAX other models are each pulled once. Its byte count stays
    complete, and the table stays at its limit.
    """
    load = Load()
    training = load.stream(1, 7)
    for version in range(2 * MODELS_MAX):
        training.pushed(10)
        load.sample(float(version))
        load.stream(1, 100 + version).pulled(5)
    assert load.models[7].pushed_bytes == 20 * MODELS_MAX
    assert len(load.models) == MODELS_MAX
