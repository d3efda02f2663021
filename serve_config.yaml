# Serves FsfairX-LLaMA3-RM in bfloat16, as its model card does, with one GPU per replica.
#   reward-cluster serve serve_config.yaml                    on a machine with GPUs
#   reward-cluster serve serve_config.yaml --address auto     on this machine's running Ray cluster
#   RAY_AUTH_MODE=token serve run serve_config.yaml           with Ray's own command
# Without a GPU: reward-cluster serve --local.
# This is Ray Serve's full format. Most services need only a short file: see ops/docs/serving.md.

proxy_location: HeadOnly
http_options:
  # Without API keys, the service answers only its own user.
  # For TLS and limits on headers and slow clients, set keys and use a proxy: ops/haproxy.cfg.
  # A non-loopback host requires API keys (REWARD_CLUSTER_KEYS or args.http.keys_file) or
  # args.http.open_to_network. REWARD_CLUSTER_ADMIN_KEYS restricts /sleep and /wake_up.
  host: 127.0.0.1
  port: 8000
  request_timeout_s: 330      # more than args.http.deadline_s plus the time of an upload
  keep_alive_timeout_s: 75    # longer than the reverse proxy's idle timeout
logging_config:
  encoding: JSON
  enable_access_log: false

applications:
  - name: reward
    route_prefix: /
    import_path: cluster.serving.app:build
    # To run on a trainer's Ray cluster with different packages, use another virtual environment.
    # It needs the same path on every node, the same Ray version and the same Python minor version.
    # runtime_env:
    #   py_executable: /opt/reward-cluster/bin/python
    # `reward-cluster config serve` lists every key. Changing `args` restarts every replica;
    # user_config and API keys are updated in place.
    args:
      engine:   # The model is set in the Replica's user_config below.
        device: cuda
        dtype: bfloat16
        numerics: invariant
        token_budget: 16384
        gpu_memory_utilization: 0.92   # for the prefix cache; remove it if the GPU is shared
      scheduler:
        max_queued_tokens: 4000000
      metrics:
        serve_counters: false   # Ray would keep those of every replica that has stopped
    deployments:
      - name: Replica
        # A replica reserves engine.tensor_parallel GPUs (none with device: cpu), and one CPU if
        # other machines can join the cluster.
        # To override that, set both: ray_actor_options: {num_gpus: 0.5, num_cpus: 1}
        # For a rolling update that loses no request, change model or revision here and deploy
        # again; the tokenizer is updated too. If the new weights fail to load, the old ones keep
        # serving and `reward-cluster status` shows the reason.
        user_config:
          model: sfairXC/FsfairX-LLaMA3-RM-v0.1
          revision: 94fad49f1b3227aa8b566f415a335adb68ec544c
        autoscaling_config:
          min_replicas: 1   # with 0, an idle service holds no GPU
          max_replicas: 8
          # With delays of 0, the policy below decides when to start and stop replicas.
          upscale_delay_s: 0
          downscale_delay_s: 0
      - name: Batcher
        # A single batcher orders the whole queue. It needs this block because Serve collects load
        # reports for the policy below only from deployments with an autoscaling_config.
        autoscaling_config:
          min_replicas: 1
          max_replicas: 1
          metrics_interval_s: 1   # deprecated, but no Ray up to 2.61 reads its replacement
    # A job with regular steps gets replicas ahead of each step. Other traffic gets
    # ceil(tokens waiting / (target_drain_s x tokens/s of one replica)) replicas.
    autoscaling_policy:
      policy_function: cluster.serving.autoscaling:TokenPolicy
      policy_kwargs:
        acceptable_wait_s: 25   # how long a training step may wait for its rewards
        target_drain_s: 5
        tokens_per_s: 40000   # initial estimate per replica, until it is measured
        stale_s: 30           # load reports older than this are ignored
        max_cpu_replicas: 1   # replica limit on the CPU, where all share the host's memory
