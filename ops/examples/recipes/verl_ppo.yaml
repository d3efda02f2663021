# PPO of an 8B policy and its critic, on 8 GPUs. MODEL is the reward model.
#   reward-cluster run MODEL --answer-only --shared-gpus all -- \
#     python -m cluster.integrations.verl_turns --config-path /this/folder --config-name verl_ppo
defaults: [ppo_trainer, _self_]
hydra:
  searchpath: ["pkg://verl.trainer.config"]

reward:
  num_workers: 2  # they only wait for the service
  reward_manager:
    source: importlib
    module: {path: pkg://cluster.integrations.verl}
    name: RewardManager
  reward_kwargs:
    url: null  # the hook finds the service, or reads REWARD_CLUSTER_URL
    failed: -30.0

data:
  train_files: prompts/train.jsonl
  val_files: prompts/test.jsonl
  train_batch_size: 512
  max_prompt_length: 1024
  max_response_length: 1024
  filter_overlong_prompts: true

algorithm:
  adv_estimator: gae
  use_kl_in_reward: true
  kl_ctrl: {kl_coef: 0.02}

actor_rollout_ref:
  model:
    path: RLHFlow/LLaMA3-SFT-v2
  actor:
    optim: {lr: 1.0e-6}
    ppo_mini_batch_size: 128
    use_dynamic_bsz: true
    ppo_max_token_len_per_gpu: 16384
    # Adam's states wait in host memory (about 116 GiB, by arithmetic), so that a resident model
    # also fits, under main_ppo.
    fsdp_config: {optimizer_offload: true}
  rollout:
    name: vllm
    tensor_model_parallel_size: 1
    gpu_memory_utilization: 0.4

critic:
  model:
    path: ${actor_rollout_ref.model.path}
  optim: {lr: 1.0e-5}
  fsdp: {optimizer_offload: true}

trainer:
  nnodes: 1
  n_gpus_per_node: 8
  total_epochs: 1
  critic_warmup: 5  # train only the critic at first, as its value head is new
  save_freq: 20
  test_freq: 20
  logger: [console]
  default_local_dir: out/verl-ppo
