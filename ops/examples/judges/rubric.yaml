# A reward model and a hosted judge, on one GPU each. Each row has its criteria in the field
# `rubrics`, and each call sends whole groups.
#   reward-cluster serve ops/examples/judges/rubric.yaml

proxy_location: HeadOnly
http_options: {host: 127.0.0.1, port: 8000, request_timeout_s: 330}
logging_config: {enable_access_log: false}
applications:
  - name: reward
    route_prefix: /
    import_path: cluster.serving.app:build
    args:
      engine:
        model: sfairXC/FsfairX-LLaMA3-RM-v0.1
      rewards:
        quality: {model: true, weight: 0.1}
        rubric:
          judge: {app: judge, criteria: rubrics}
        ranking:
          judge: {app: judge, compare: ring}
        brevity:
          rule: {relative_length: answer}
          weight: 0.1
  - name: judge
    route_prefix: null
    import_path: cluster.serving.app:build
    args:
      engine:
        model: Qwen/Qwen3-8B
        head: judge
