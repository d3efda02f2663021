"""Writes samples as verl dumps them, for trainers that have no such option. `Run` reads them."""

import json


def format_prompt(question):
    return f"user\n{question}\nassistant\n"


def dump(folder, step, prompts, responses, rewards):
    folder.mkdir(exist_ok=True)
    with (folder / f"{step}.jsonl").open("a") as file:
        for prompt, response, reward in zip(prompts, responses, rewards, strict=True):
            row = {"input": prompt, "output": response, "score": float(reward)}
            print(json.dumps(row), file=file)
