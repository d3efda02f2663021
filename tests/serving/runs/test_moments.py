"""Per-step reward statistics match NumPy, however the responses were split into batches."""

import numpy as np
import pytest

from cluster.serving.runs.moments import LENGTH, Moments, explain_rises, report


def test_merged_batches_give_the_statistics_of_the_whole():
    rng = np.random.default_rng(0)
    lengths = rng.integers(10, 500, size=48)
    quality = rng.normal(lengths / 100)
    correct = np.r_[np.nan, rng.choice([0, 1, np.nan], 47)]

    sums = Moments.from_columns({LENGTH: lengths[:1], "quality": quality[:1]})
    for part in (slice(1, 8), slice(8, 48)):
        seen = {LENGTH: lengths[part], "quality": quality[part], "correct": correct[part]}
        sums += Moments.from_columns(seen)
    found = report(sums)

    both = ~np.isnan(correct)
    for name, values, known in (("quality", quality, lengths > 0), ("correct", correct, both)):
        one = found[name]
        values = values[known]
        assert one.n == len(values)
        assert (one.mean, one.std) == pytest.approx((values.mean(), values.std()))
        assert one.saturated == pytest.approx(np.mean(values == values.max()))
        assert one.by_length == pytest.approx(np.corrcoef(values, lengths[known])[0, 1])

    agreement = np.corrcoef(correct[both], quality[both])[0, 1]
    assert found["correct"].agrees == {"quality": pytest.approx(agreement)}


@pytest.mark.parametrize(("by_length", "by_step"), [(0.01, 0), (0, 0.3), (0.01, 1), (0, 0)])
def test_a_rise_is_blamed_on_length_only_where_length_explains_it(by_length, by_step):
    rng = np.random.default_rng(1)
    steps = {}
    for step in range(12):
        lengths = rng.normal(200 + 10 * step, 40, 64)
        values = rng.normal(by_length * lengths + by_step * step, 0.1)
        steps[step] = Moments.from_columns({LENGTH: lengths, "quality": values})
    blamed = ["quality rose by 0."] if by_length and not by_step else []
    assert [remark[:18] for remark in sorted(explain_rises(steps).values())] == blamed
    assert explain_rises({0: steps[0]}) == {}
