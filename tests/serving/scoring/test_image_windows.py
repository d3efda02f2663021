"""How images count when a call is split into windows."""

from cluster.data.admission import Admission
from cluster.data.judge_input import JudgeInput
from cluster.serving.scoring.windows import WINDOW_IMAGE_BYTES, is_small, split_into_windows


def make_prompt(letter, n_bytes):
    uri = "data:image/png;base64," + letter * n_bytes
    return [{"role": "user", "content": "Look.", "images": [uri]}]


def test_a_window_counts_the_bytes_of_each_distinct_image():
    prompts = [make_prompt(letter, WINDOW_IMAGE_BYTES // 3) for letter in "ABC"]
    admission = Admission()
    samples = [admission.admit((prompt, response)) for prompt in prompts for response in "abcd"]
    inputs = [JudgeInput(prompt) for prompt in prompts for _ in range(4)]

    for items in (samples, inputs):
        assert [*map(len, split_into_windows(dict(enumerate(items))))] == [8, 4]


def test_no_image_is_decoded_on_the_event_loop():
    prompt = make_prompt("A", 4)
    assert not is_small([Admission().admit((prompt, "a"))])
    assert not is_small([JudgeInput(prompt)])
    assert is_small([Admission().admit(("Look.", "a")), JudgeInput("Look.")])
