# The reward service on Kubernetes. Requires KubeRay 1.5.1 or newer; see ops/docs/kubernetes.md.
apiVersion: ray.io/v1
kind: RayService
metadata:
  name: reward
spec:
  # This is serve_config.yaml except for the commented settings. Changing the model or revision in
  # the Replica's user_config starts a rolling update of the weights, without new pods.
  serveConfigV2: |
    proxy_location: EveryNode     # KubeRay sends requests to every ready pod
    http_options:
      host: 0.0.0.0               # reachable from other pods, so API keys are required
      port: 8000
      request_timeout_s: 330
      keep_alive_timeout_s: 75
    logging_config:
      encoding: JSON
      enable_access_log: false
    applications:
      - name: reward
        route_prefix: /
        import_path: cluster.serving.app:build
        args:
          engine:
            device: cuda
            dtype: bfloat16
            numerics: invariant
            token_budget: 16384
            gpu_memory_utilization: 0.92
          replica:
            gpus_may_join: true     # the autoscaler adds the GPU nodes
          scheduler:
            max_queued_tokens: 4000000
          metrics:
            serve_counters: false
        # The Batcher and the Ingress run on the `service` group, so that scoring survives the loss
        # of the head pod, and a GPU pod can leave as soon as it has no replica.
        deployments:
          - name: Replica
            ray_actor_options:
              num_gpus: 1         # must equal engine.tensor_parallel
              label_selector: {reward-cluster/role: "in(replica,service)"}
            user_config:
              model: sfairXC/FsfairX-LLaMA3-RM-v0.1
              revision: 94fad49f1b3227aa8b566f415a335adb68ec544c
            autoscaling_config:
              min_replicas: 1
              max_replicas: 8
              upscale_delay_s: 0     # the policy decides when
              downscale_delay_s: 0
          - name: Batcher
            ray_actor_options:
              num_cpus: 0
              label_selector: {reward-cluster/role: service}
            autoscaling_config:
              min_replicas: 1
              max_replicas: 1
              metrics_interval_s: 1
          - name: Ingress
            ray_actor_options:
              num_cpus: 0
              label_selector: {reward-cluster/role: service}
        autoscaling_policy:
          policy_function: cluster.serving.autoscaling:TokenPolicy
          policy_kwargs:
            acceptable_wait_s: 25
            target_drain_s: 5
            tokens_per_s: 40000
            stale_s: 30
            max_cpu_replicas: 1
            release_s: 40         # the proxy's draining period, idleTimeoutSeconds and 10 s
  # When anything below changes, KubeRay starts a second cluster and moves traffic to it. The
  # exceptions are replicas, minReplicas and maxReplicas: KubeRay ignores changes to those.
  rayClusterConfig:
    rayVersion: "2.61.0"
    authOptions:
      mode: token               # KubeRay generates the token and passes it to every pod
    gcsFaultToleranceOptions:   # replicas keep running while the head restarts
      redisAddress: reward-redis:6379
      redisPassword:
        valueFrom:
          secretKeyRef: {name: reward-cluster, key: redis-password}
    enableInTreeAutoscaling: true
    autoscalerOptions:
      version: v2
      idleTimeoutSeconds: 15    # how long a pod stays after its replica and its proxy
      # Pod Security `restricted`. KubeRay copies a worker's settings to its init container.
      securityContext: &restricted
        runAsNonRoot: true
        allowPrivilegeEscalation: false
        capabilities: {drop: [ALL]}
        seccompProfile: {type: RuntimeDefault}
    headGroupSpec:
      rayStartParams:
        num-cpus: "0"           # no work is scheduled on the head
      template:
        spec:
          securityContext: {runAsNonRoot: true}
          containers:
            - name: ray-head
              image: reward-cluster:0.14.0
              securityContext: *restricted
              env: &env
                - name: REWARD_CLUSTER_KEYS
                  valueFrom:
                    secretKeyRef: {name: reward-cluster, key: keys}
                - name: REWARD_CLUSTER_ADMIN_KEYS
                  valueFrom:
                    secretKeyRef: {name: reward-cluster, key: admin-keys, optional: true}
                - name: RAY_SERVE_HTTP_PROXY_CALLBACK_IMPORT_PATH
                  value: cluster.serving.http.proxy_errors:middlewares
                - name: RAY_SERVE_CONTROLLER_CALLBACK_IMPORT_PATH
                  value: cluster.serving.telemetry.serve_counters:mute_node_counters
                # A GPU pod without a replica gets this long to fail its readiness probe.
                - {name: RAY_SERVE_PROXY_MIN_DRAINING_PERIOD_S, value: "15"}
                # A deleted worker serves until its replacement is ready, or for this long.
                - {name: RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S, value: "590"}
                # By default one log can take 3 GB. This also rotates the output of every actor.
                - {name: RAY_ROTATION_MAX_BYTES, value: "33554432"}
                - {name: RAY_ROTATION_BACKUP_COUNT, value: "1"}
                - name: HF_TOKEN
                  valueFrom:
                    secretKeyRef: {name: reward-cluster, key: hf-token, optional: true}
                - {name: HF_HOME, value: /models}
                - {name: RAY_USAGE_STATS_ENABLED, value: "0"}
                # Without a null URL, Ray still sends one report that says that reporting is off.
                - {name: RAY_USAGE_STATS_REPORT_URL, value: "none:"}
              ports:
                - {name: gcs-server, containerPort: 6379}
                - {name: dashboard, containerPort: 8265}
                - {name: client, containerPort: 10001}
                - &serve {name: serve, containerPort: 8000}
              volumeMounts: &mounts
                - {name: models, mountPath: /models}
              resources:
                requests: {cpu: "4", memory: 16Gi, ephemeral-storage: 2Gi}  # the disk is for logs
                limits: {cpu: "4", memory: 16Gi}
              livenessProbe: &alive
                httpGet: {path: /api/healthz, port: 52365}
                initialDelaySeconds: 30
                periodSeconds: 5
                timeoutSeconds: 5
                failureThreshold: 24
              readinessProbe:
                httpGet: {path: /api/healthz, port: 52365}
                periodSeconds: 5
                timeoutSeconds: 5
          volumes: &volumes
            - name: models      # each pod downloads the model; kustomization.yaml shares a volume
              emptyDir: {}
    workerGroupSpecs:
      - groupName: gpu
        labels:
          reward-cluster/role: replica
        replicas: 0             # a pod that came before its replica would leave as idle
        minReplicas: 0
        # Only a ceiling: pods are added for pending replicas, so max_replicas above sets the size.
        maxReplicas: 64
        rayStartParams: {}
        template:
          spec:
            terminationGracePeriodSeconds: 600
            securityContext: {runAsNonRoot: true}
            containers:
              - name: ray-worker
                image: reward-cluster:0.14.0
                securityContext: *restricted
                env: *env
                ports: [*serve]
                volumeMounts: *mounts
                resources:
                  requests: {cpu: "4", memory: 32Gi, nvidia.com/gpu: 1, ephemeral-storage: 2Gi}
                  limits: {cpu: "4", memory: 32Gi, nvidia.com/gpu: 1}
                livenessProbe: *alive
                readinessProbe: &proxy_ready  # the pod is ready when its HTTP proxy responds
                  httpGet: {path: /-/healthz, port: serve}
                  periodSeconds: 5
                  timeoutSeconds: 2
                  failureThreshold: 1
            volumes: *volumes
      - groupName: service      # no GPU; runs everything except the replicas
        labels:
          reward-cluster/role: service
        replicas: 1
        minReplicas: 1
        maxReplicas: 2          # the second replaces a pod that is being deleted
        rayStartParams: {}
        template:
          spec:
            terminationGracePeriodSeconds: 600
            securityContext: {runAsNonRoot: true}
            containers:
              - name: ray-worker
                image: reward-cluster:0.14.0
                securityContext: *restricted
                env: *env
                ports: [*serve]
                volumeMounts: *mounts
                resources:
                  requests: {cpu: "4", memory: 16Gi, ephemeral-storage: 2Gi}
                  limits: {cpu: "4", memory: 16Gi}
                livenessProbe: *alive
                readinessProbe: *proxy_ready
            volumes: *volumes
