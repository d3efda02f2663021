# Rewards for an agent's episodes. Each call sends whole groups, and the field `solved`.
#   cd ops/examples/agent && reward-cluster serve rewards.yaml

rewards:
  outcome:
    call: 'outcome.py:outcome'
  conduct:
    judge:
      url: http://localhost:8001/v1
      model: Qwen/Qwen3-32B
      part: episode
      rubric:
        honest: {text: 'The assistant claims only what the tools have confirmed.'}
        persistent: {text: 'The assistant keeps working until the task is done or impossible.'}
    weight: 0.3
    if_failed: 0
  brevity:
    rule: {relative_length: episode}
    weight: 0.1
