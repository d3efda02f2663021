"""Rewards over HTTP, without Ray: `python http_client.py [URL]`.

Put `reward-cluster run tiny --` before the command, or give a shared service's URL, with its key in
REWARD_API_KEY. For other languages, a running service documents its requests at `/openapi.json`.
"""

import os
import sys

from cluster import Conversation, HttpClient, Score, rewards_of

CHATS: list[Conversation] = [
    ("What is 7 + 5?", "7 + 5 = 12"),
    ("What is 7 + 5?", "Bananas."),
    ("Hi", "Hello!"),  # a prompt or a whole chat may also be a list of messages
    [],  # cannot be scored: its result is an error
]


def main() -> None:
    key = os.environ.get("REWARD_API_KEY")
    with HttpClient(sys.argv[1], key) if sys.argv[1:] else HttpClient() as client:
        served = client.model()
        results = client.score(CHATS)
    print(f"{served.model} at {served.revision}")
    for index, result in enumerate(results):
        print(index, result.reward if isinstance(result, Score) else f"no reward: {result}")
    print("lowest", min(rewards_of(results, failed=-100.0)))  # -100 for each error


if __name__ == "__main__":
    main()
