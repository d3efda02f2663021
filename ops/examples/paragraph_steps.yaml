# Qwen2.5-Math-PRM's head, for a policy that writes plain paragraphs. The template ends each
# paragraph of the last response with the model's step token.
#   reward-cluster serve Qwen/Qwen2.5-Math-PRM-7B --head ops/examples/paragraph_steps.yaml
layers: [score.0, score.2]
weights: [-1, 1]
output: sigmoid
steps: <extra_0>
template: >-
  {%- if messages[-1].role == 'assistant' -%}
  {%- set marked = messages[-1].content.replace('\n\n', '<extra_0>') ~ '<extra_0>' -%}
  {%- set messages = messages[:-1] + [{'role': 'assistant', 'content': marked}] -%}
  {%- endif -%}
  {% include 'own' %}
