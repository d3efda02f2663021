"""Compare the rewards that real trainers get for a policy's rollouts with plain Transformers.

The policy samples responses, and scripts stand in for it in verl's tool loop and in slime's ReTool
and Search-R1 examples. OpenRLHF, slime (a checkout), verl and TRL must be importable;
`ops/test-trainers` installs pinned versions instead. The exit status is 1 if a reward differs from
that of the original messages. Only TRL generates; the others get stored tokens.

Usage: python ops/model_check/trainers.py MODEL POLICY [--only-tools]
"""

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
