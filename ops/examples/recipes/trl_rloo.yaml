# RLOO of an 8B policy with LoRA, on 8 GPUs. MODEL is the reward model.
#   reward-cluster run MODEL --shared-gpus all -- trl rloo --config trl_rloo.yaml
model_name_or_path: RLHFlow/LLaMA3-SFT-v2
dataset_name: prompts  # a folder with train.jsonl, or a Hub dataset
output_dir: out/trl-rloo
reward_funcs: [cluster.integrations.trl.reward_cluster]

# A step is 8 GPUs x 4 x 16 = 512 responses, to 128 prompts.
num_generations: 4
per_device_train_batch_size: 4
gradient_accumulation_steps: 16
max_completion_length: 1024
num_train_epochs: 1
learning_rate: 1.0e-5
lr_scheduler_type: constant_with_warmup
warmup_steps: 10
beta: 0.05  # KL penalty, subtracted from the reward

use_peft: true
lora_r: 32
lora_alpha: 64
lora_dropout: 0.0
lora_target_modules: all-linear
dtype: bfloat16
bf16: true

use_vllm: true
vllm_mode: colocate
vllm_gpu_memory_utilization: 0.35
vllm_max_model_length: 4096

logging_steps: 1
save_steps: 50
save_total_limit: 2
report_to: none
