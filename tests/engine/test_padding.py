"""`OfflineScorer` warns once about padding that it scores."""

import numpy as np
import pytest

from cluster import EngineConfig, OfflineScorer


@pytest.mark.parametrize("method", ["score", "encode"])
@pytest.mark.parametrize("side", ["begin", "end"])
def test_only_scored_padding_gets_a_warning(tiny_tokenizer, recwarn, method, side):
    scorer = OfflineScorer.load(EngineConfig(model="tiny"))
    ids = scorer.encode([("Hi", "Hello!")])[0].input_ids.tolist()
    pads = [tiny_tokenizer.pad_token_id] * 9
    call = getattr(scorer, method)
    recwarn.clear()
    call([ids, ids[:1] + ids, ids + pads, ids + [7] * 7, ids[:1], [1, [2]], "aaaa b"])
    assert not recwarn
    padded = pads + ids if side == "begin" else np.array(ids + ids[-1:] * 9)
    with pytest.warns(UserWarning, match=rf"{side} with .* ids\[mask.bool\(\)\]") as caught:
        results = call([padded, padded]) + call([padded])
    assert [each.filename for each in caught] == [__file__]
    assert [each.n_tokens for each in results] == [len(padded)] * 3
