"""Compare the recipe's policies on the held-out prompts, with plain Transformers.

Run it in the folder of run.sh. It evaluates the policies that have finished training, and keeps
their scored responses in report/.
"""

import argparse
import json
from pathlib import Path
from statistics import fmean, stdev
from typing import Any

import torch
import yaml
from transformers import AutoModelForCausalLM, AutoTokenizer, pipeline

Rows = list[dict[str, Any]]
CONFIGS = {
    method: yaml.safe_load(Path(__file__).with_name(f"{method}.yaml").read_text())
    for method in ("raft", "dpo", "ppo")
}
START = CONFIGS["raft"]["policy"]
REWARD = CONFIGS["raft"]["reward"]
MAX_NEW_TOKENS = CONFIGS["raft"]["raft"]["sampling"]["max_new_tokens"]
COLUMNS = ("reward", "second", "kl")


def list_policies() -> dict[str, str]:
    folders = {}
    for method in ("raft", "dpo"):
        last = f"stage-{CONFIGS[method][method]['stages']:03}"
        folders[method] = f"{method}/{method}/{last}"
        folders[f"{method}-control"] = f"{method}/control/{last}"
    folders |= {"ppo": "ppo/policy", "ppo-control": "ppo/control/policy"}
    return {"start": START} | {name: one for name, one in folders.items() if Path(one).exists()}


@torch.inference_mode()
def sample(policy: str, chats: list[Any]) -> Rows:
    """Sample a response to each chat, with its log-probability ratio to the initial policy."""
    auto: Any = AutoModelForCausalLM
    model, start = (auto.from_pretrained(one, dtype=torch.float32) for one in (policy, START))
    tokenizer: Any = AutoTokenizer.from_pretrained(START, padding_side="left")
    inputs = tokenizer.apply_chat_template(
        chats, add_generation_prompt=True, padding=True, return_tensors="pt"
    )
    torch.manual_seed(0)
    plain = {"do_sample": True, "temperature": 1.0, "top_k": 0, "top_p": 1.0}
    outputs = {"return_dict_in_generate": True, "output_logits": True}
    out = model.generate(**inputs, **plain, **outputs, max_new_tokens=MAX_NEW_TOKENS)
    rows = []
    width = inputs["input_ids"].shape[1]
    for i, chat in enumerate(chats):
        ids = out.sequences[i, width:].tolist()
        if finished := tokenizer.eos_token_id in ids:
            ids = ids[: ids.index(tokenizer.eos_token_id) + 1]
        kl = 0.0
        n = len(ids)
        if policy != START:
            prompt = inputs["input_ids"][i][inputs["attention_mask"][i].bool()].tolist()
            before = start(torch.tensor([prompt + ids[:-1]]), logits_to_keep=n).logits[0]
            after = torch.stack([step[i] for step in out.logits[:n]])
            kl = (after.log_softmax(-1) - before.log_softmax(-1))[range(n), ids].sum().item()
        text = tokenizer.decode(ids, skip_special_tokens=True).strip()
        rows.append({"prompt": chat[-1]["content"], "text": text, "finished": finished, "kl": kl})
    return rows


def add_scores(rows: Rows, second_model: str) -> None:
    """Add each classifier's probability that the response is positive."""
    load: Any = pipeline
    reward = load("text-classification", REWARD["model"], top_k=None)
    second = load("zero-shot-classification", second_model)
    texts = [row["text"] or "." for row in rows]  # The zero-shot pipeline rejects empty text.
    opinions = second(
        texts, ["positive", "negative"], hypothesis_template="This review is {}.", batch_size=16
    )
    for row, opinion in zip(rows, opinions, strict=True):
        [labels] = reward([row["text"]])
        row["reward"] = next(one["score"] for one in labels if one["label"] == REWARD["label"])
        row["second"] = opinion["scores"][opinion["labels"].index("positive")]
        row["second_model"] = second_model


def is_current(path: Path, policy: str, second_model: str) -> bool:
    """Return whether `path` has responses of this policy, scored by this second classifier."""
    if not path.exists() or json.loads(path.read_text())[0].get("second_model") != second_model:
        return False
    return policy == START or Path(policy).stat().st_mtime <= path.stat().st_mtime


def summarize(values: list[float]) -> str:
    """Return the mean and two standard errors."""
    return f"{fmean(values):.2f} ± {2 * stdev(values) / len(values) ** 0.5:.2f}"


def compare(rows: Rows, others: Rows) -> str:
    """Return the differences between two policies, paired by prompt."""
    pairs = list(zip(rows, others, strict=True))
    reward, second = (summarize([a[key] - b[key] for a, b in pairs]) for key in COLUMNS[:2])
    return f"reward {reward}, second classifier {second}"


def print_report(results: dict[str, Rows]) -> None:
    print("| policy | reward | second classifier | KL | truncated | distinct |")
    print("|---|---|---|---|---|---|")
    for name, rows in results.items():
        means = " | ".join(summarize([row[key] for row in rows]) for key in COLUMNS)
        truncated = fmean(not row["finished"] for row in rows)
        distinct = len({row["text"] for row in rows}) / len(rows)
        print(f"| {name} | {means} | {truncated:.0%} | {distinct:.0%} |")
    print()
    for name, rows in results.items():
        if control := results.get(f"{name}-control"):
            print(f"{name} minus its control: {compare(rows, control)}")
            print(f"{name} minus the start: {compare(rows, results['start'])}")
    for i in range(3):
        print(f"\n{results['start'][i]['prompt']}")
        for name, rows in results.items():
            print(f"  {name:<13}{rows[i]['text']!r}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--second", default="facebook/bart-large-mnli", help="an NLI model")
    second_model = parser.parse_args().second
    chats = [json.loads(line)["prompt"] for line in Path("test.jsonl").read_text().splitlines()]
    Path("report").mkdir(exist_ok=True)
    results = {}
    for name, policy in list_policies().items():
        path = Path(f"report/{name}.json")
        if not is_current(path, policy, second_model):
            rows = sample(policy, chats)
            add_scores(rows, second_model)
            path.write_text(json.dumps(rows, indent=1))
        results[name] = json.loads(path.read_text())
    print_report(results)


if __name__ == "__main__":
    main()
