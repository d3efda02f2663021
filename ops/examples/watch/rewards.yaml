# A composite reward that length can exploit, with recording. From this folder:
#   REWARD_CLUSTER_JOB=grpo reward-cluster run rewards.yaml --recording.folder samples -- python train.py
engine: {model: tiny, device: cpu}
rewards:
  quality: {model: true, weight: 0.05}
  thorough: {call: "thorough:count_distinct_words", weight: 0.1}
