"""Execute each trainer's configuration from the manual with that trainer's code.

The trainers must be importable; `ops/test-trainers` installs pinned versions instead.
The exit status is 1 if a trainer fails, or if a reward differs from plain Transformers.
"""

import argparse
import sys

from reward_code import check

TRAINERS = {
    "verl": "verl",
    "OpenRLHF": "openrlhf",
    "slime": "slime",
    "ms-swift": "swift",
    "verifiers": "verifiers",
    "SkyRL": "skyrl",
    "NeMo-RL": "nemo-rl",
    "LLaMA-Factory": "llamafactory",
}

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("policy", help="a Hub name or an absolute path; no weights are loaded")
    parser.add_argument("trainers", nargs="*", help=f"default: {', '.join(TRAINERS)}")
    args = parser.parse_args()
    if unknown := set(args.trainers) - set(TRAINERS):
        parser.error(f"unknown trainers: {', '.join(sorted(unknown))}")
    names = [TRAINERS[name] for name in args.trainers or TRAINERS]
    sys.exit(check(names, "documented", args.policy))
