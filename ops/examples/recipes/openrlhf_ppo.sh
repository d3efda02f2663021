#!/usr/bin/env bash
# PPO of an 8B policy and its critic, on 8 GPUs. Extra arguments override those below.
#   reward-cluster run MODEL --shared-gpus all -- bash openrlhf_ppo.sh
# MODEL is the reward model. This folder has to be at the same path on every node.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
gpus=${GPUS:-8}

flags=(
  --actor.model_name_or_path RLHFlow/LLaMA3-SFT-v2
  --reward.remote_url "$here/openrlhf_reward.py"
  --reward.clip_range -30 30  # the default of 10 would clip large logits

  --data.prompt_dataset "$PWD/prompts/train.jsonl" --data.input_key prompt
  --data.apply_chat_template --data.max_len 4096 --rollout.max_new_tokens 1024

  --algo.advantage.estimator gae --algo.kl.init_coef 0.02
  --rollout.batch_size 512 --train.batch_size 128
  --actor.adam.lr 1e-6 --critic.adam.lr 1e-5
  --critic.freezing_steps 5  # train only the critic at first, as its value head is new

  --train.colocate_all --vllm.enable_sleep --ds.enable_sleep
  --actor.num_gpus_per_node "$gpus" --critic.num_gpus_per_node "$gpus"
  --ref.num_gpus_per_node "$gpus" --reward.num_gpus_per_node "$gpus"
  --vllm.num_engines "$gpus" --vllm.gpu_memory_utilization 0.5
  --ds.zero_stage 3 --actor.gradient_checkpointing_enable
  --ds.packing_samples --train.dynamic_batch_enable
  --train.max_tokens_per_gpu 16384 --rollout.max_tokens_per_gpu 32768

  --ckpt.output_dir "$PWD/out/openrlhf-ppo" --ckpt.path "$PWD/out/openrlhf-ppo/checkpoints"
  --ckpt.save_steps 20 --ckpt.load_enable
)
[[ -z ${CHECK:-} ]] || exec python "$here/openrlhf_check.py" "${flags[@]}" "$@"
exec python -m openrlhf.cli.train_ppo_ray "${flags[@]}" "$@"
