"""Compare the rewards that real trainers get for a policy's rollouts with plain Transformers.

The policy samples responses, and scripts stand in for it in verl's tool loop and in slime's ReTool
and Search-R1 examples. OpenRLHF, slime (a checkout), verl and TRL must be importable;
`ops/test-trainers` installs pinned versions instead. The exit status is 1 if a reward differs from
that of the original messages.
"""

# `python ops/model_check/trainers.py MODEL POLICY` sends rollouts of SmolLM2-135M-Instruct through
# the dataset and reward code of OpenRLHF 0.11.2, verl 0.9.1, TRL 1.20.0 and slime (August 2026) to
# a service. Only TRL generates; the others get stored tokens. All 156 rewards are within 1e-5 of
# plain Transformers in float32, for `tiny` and for SmolLM2 with a random head. With `--only-tools`
# and `tiny`, the 17 rewards of verl's tool loop and slime's ReTool and Search-R1, with scripted
# turns, are within 6e-6.

import argparse
import sys

from reward_code import check

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model", help="the reward model: a Hub name, an absolute path or `tiny`")
    parser.add_argument("policy", help="the policy: a Hub name or an absolute path")
    parser.add_argument("--no-policy", action="store_true", help="leave engine.policy unset")
    parser.add_argument("--only-tools", action="store_true", help="send only the tool rollouts")
    args = parser.parse_args()
    status = check(
        ["openrlhf", "slime", "verl", "trl"],
        "tools" if args.only_tools else "tools or sampled",
        args.policy,
        TRAINERS_MODEL=args.model,
        TRAINERS_HIDE_POLICY="1" if args.no_policy else "",
    )
    sys.exit(status)
