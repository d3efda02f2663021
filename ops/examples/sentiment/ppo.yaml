out: ppo
policy: HuggingFaceTB/SmolLM2-135M-Instruct
prompts: train.jsonl
control: true
reward:  # the probability that the response is positive
  model: distilbert/distilbert-base-uncased-finetuned-sst-2-english
  label: POSITIVE
  activation: softmax
  chat_template: "{{ messages[-1].content }}"
ppo:
  steps: 16
  prompts: 8
  sampling: {n: 2, max_new_tokens: 16}
  lr: 2.0e-5
  value_lr: 1.0e-5
  num_ppo_epochs: 1
  mini_batch_size: 8
  loss: {kl_coef: 0.02, missing_eos_penalty: 0.25}  # small, because rewards are between 0 and 1
