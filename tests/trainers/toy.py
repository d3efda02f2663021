"""A random policy and its prompts. Its vocabulary and template differ from the reward model's."""

import json
import string

import torch
from tokenizers import Regex, Tokenizer, decoders, models, pre_tokenizers
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

N_VALIDATION = 6
ENDINGS = ["", "", " Please be brief."]
SPECIAL = ["<|endoftext|>", "<|im_start|>", "<|im_end|>"]
TEMPLATE = (
    "{% for m in messages %}{{ '<|im_start|>' + m.role + '\n' + m.content + '<|im_end|>\n' }}"
    "{% endfor %}{% if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"
)


def save_policy(folder, seed=0, words=(), template=TEMPLATE, plain=False):
    """Save a one-layer Llama whose tokens are the ASCII characters and `words`.

    With `plain` and a top-k of 20, it samples no special token but the EOS.
    """
    tokens = [*SPECIAL, *string.ascii_letters, *string.digits, *string.punctuation, *" \n", *words]
    letters = Tokenizer(models.WordLevel({token: i for i, token in enumerate(tokens)}, "?"))
    letters.pre_tokenizer = pre_tokenizers.Split(Regex(r"[\s\S]"), "isolated")
    letters.decoder = decoders.Fuse()
    letters.add_special_tokens(SPECIAL)
    PreTrainedTokenizerFast(
        tokenizer_object=letters, pad_token=SPECIAL[0], eos_token=SPECIAL[2], chat_template=template
    ).save_pretrained(folder)
    config = LlamaConfig(
        vocab_size=len(tokens),
        hidden_size=32,
        intermediate_size=64,
        num_hidden_layers=1,
        num_attention_heads=2,
        pad_token_id=0,
        bos_token_id=None,
        eos_token_id=2,
    )
    torch.manual_seed(seed)
    policy = LlamaForCausalLM(config)
    if plain:
        policy.lm_head.weight.data[:2] = 0
        policy.lm_head.weight.data *= 5
    policy.save_pretrained(folder)


def save_prompts(folder):
    folder.mkdir()
    for name, numbers in {"train": range(256), "test": range(900, 900 + N_VALIDATION)}.items():
        rows = [
            {
                "prompt": [{"role": "user", "content": f"What is {n} + {n % 7}?{ENDINGS[n % 3]}"}],
                "data_source": "chat",
                "reward_model": {"ground_truth": str(n + n % 7)},
            }
            for n in numbers
        ]
        (folder / f"{name}.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))
