# A judge that generates its verdict, on the same Ray cluster and port as the reward service.
# Ray Serve LLM runs it. /opt/vllm is an environment with vLLM, pyarrow, pandas, jsonref, mmh3 and
# ray[serve], at the cluster's versions of Ray and Python.
#   RAY_AUTH_MODE=token serve run ops/examples/judges/generating.yaml

proxy_location: HeadOnly
http_options: {host: 127.0.0.1, port: 8000, request_timeout_s: 330}
logging_config: {enable_access_log: false}
applications:
  - name: reward
    route_prefix: /
    import_path: cluster.serving.app:build
    args:
      rewards:
        style:
          judge:
            url: http://127.0.0.1:8000/judge/v1
            model: judge
            json_verdict: true
            options: {temperature: 0.7, top_p: 0.8, max_tokens: 1000}
  - name: judge
    route_prefix: /judge
    import_path: ray.serve.llm:build_openai_app
    runtime_env: {py_executable: /opt/vllm/bin/python}
    args:
      llm_configs:
        - model_loading_config: {model_id: judge, model_source: Qwen/Qwen3-4B-Instruct-2507}
          engine_kwargs: {max_model_len: 8192}
          deployment_config: {num_replicas: 1}
