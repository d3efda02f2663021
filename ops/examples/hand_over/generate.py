"""Sample responses with vLLM, and write them as the input of `reward-cluster annotate`."""

import argparse
import json
from pathlib import Path

from vllm import LLM, SamplingParams


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("policy")
    parser.add_argument("prompts", type=Path, help="JSON lines with a `prompt`: text or messages")
    parser.add_argument("out", type=Path)
    parser.add_argument("--end-of-turn", required=True, help="a token, such as <|eot_id|>")
    parser.add_argument("--n", type=int, default=8)
    parser.add_argument("--max-tokens", type=int, default=2048)
    parser.add_argument("--engine", type=json.loads, default={}, help="arguments of LLM, as JSON")
    args = parser.parse_args()

    with args.prompts.open() as lines:
        prompts = [json.loads(line)["prompt"] for line in lines if line.strip()]
    chats = [[{"role": "user", "content": p}] if isinstance(p, str) else p for p in prompts]
    llm = LLM(args.policy, **args.engine)
    tokenizer = llm.get_tokenizer()
    limit = llm.llm_engine.model_config.max_model_len
    ids = tokenizer.apply_chat_template(chats, add_generation_prompt=True, return_dict=False)
    chats = [chat for chat, tokens in zip(chats, ids, strict=True) if len(tokens) < limit]
    print(f"skipped {len(prompts) - len(chats)} prompts that fill the model's {limit} tokens")
    end_of_turn = tokenizer.get_vocab()[args.end_of_turn]
    sampling = SamplingParams(
        n=args.n,
        max_tokens=args.max_tokens,
        stop_token_ids=[end_of_turn],
        skip_special_tokens=False,
        spaces_between_special_tokens=False,
    )
    with args.out.open("w") as out:
        for chat, result in zip(chats, llm.chat(chats, sampling), strict=True):
            # A truncated response is left out, as in `raft` and `dpo`.
            texts = [one.text.strip() for one in result.outputs if one.finish_reason == "stop"]
            # The chat template may open the reasoning, which the response then continues.
            seen = tokenizer.decode(result.prompt_token_ids).rstrip()
            opening = "<think>\n" if seen.endswith("<think>") else ""
            if responses := [opening + text for text in texts if text]:
                print(json.dumps({"prompt": chat, "responses": responses}), file=out)


if __name__ == "__main__":
    main()
