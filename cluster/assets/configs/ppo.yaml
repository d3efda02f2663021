# PPO with the built-in reward model: reward-cluster ppo ppo.yaml --seed 0 --seed 1 --seed 2
# Every key, its default and its meaning: reward-cluster config ppo.
out: out/ppo
policy: generated          # or a causal language model with a chat template: a folder, a hub id
prompts: generated         # or a .jsonl file of rows with `prompt`
control: false             # true: the same run with shuffled rewards too, for comparison
ppo:
  steps: 40
  prompts: 64              # a step
  chunk: 8                 # prompts a rollout task: scored while the next one is generated
  workers: 1
  sampling: {n: 2, temperature: 1.0, max_new_tokens: 48}
  loss: {kl_coef: 0.05, cliprange: 0.2, gamma: 1.0, lam: 0.95}
  num_ppo_epochs: 2
  mini_batch_size: 32
  lr: 2.0e-4
  value_lr: 1.0e-3
  checkpoint_every: 10
reward:                    # left out where --app names a running service
  model: tiny
