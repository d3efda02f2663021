"""Print HH-RLHF preference pairs for `reward-cluster train`, as JSON Lines.

The pairs come from the end of the file, because `run.py` scores those at its start.
"""

import argparse
import json
from pathlib import Path

from hh import read_pairs


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="path of a .jsonl.gz file of the HH-RLHF dataset")
    parser.add_argument("--pairs", type=int, default=48, help="number of preference pairs to print")
    parser.add_argument(
        "--max-characters", type=int, default=300, help="skip pairs with a longer transcript"
    )
    args = parser.parse_args()
    for chosen, rejected in read_pairs(args.data, args.max_characters)[-args.pairs :]:
        print(json.dumps({"chosen": chosen, "rejected": rejected}))


if __name__ == "__main__":
    main()
