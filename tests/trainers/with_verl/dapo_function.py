"""A user's function that needs verl. A random policy answers its question half of the time."""

from verl.utils.reward_score import math_dapo


def compute_score(data_source, solution_str, ground_truth, extra_info=None):
    answer = f"Answer: {sum(map(ord, solution_str)) % 2}"
    return math_dapo.compute_score(answer, str(int(ground_truth) % 2))
