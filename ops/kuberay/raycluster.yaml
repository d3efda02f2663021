# A Ray cluster that a trainer shares with the reward service. Requires KubeRay 1.5.1 or newer.
# The trainer calls the service through Ray, so no HTTP port is exposed.
# Deploy raycluster-serve-config.yaml on it; see ops/docs/kubernetes.md.
apiVersion: ray.io/v1
kind: RayCluster
metadata:
  name: trainer
spec:
  rayVersion: "2.61.0"
  authOptions:
    mode: token
  gcsFaultToleranceOptions:
    redisAddress: reward-redis:6379
    redisPassword:
      valueFrom:
        secretKeyRef: {name: reward-cluster, key: redis-password}
  enableInTreeAutoscaling: true
  autoscalerOptions:
    version: v2
    idleTimeoutSeconds: 15      # how long a pod stays after its last replica
    # Pod Security `restricted`. KubeRay copies a worker's settings to its init container.
    securityContext: &restricted
      runAsNonRoot: true
      allowPrivilegeEscalation: false
      capabilities: {drop: [ALL]}
      seccompProfile: {type: RuntimeDefault}
  headGroupSpec:
    rayStartParams:
      num-cpus: "0"
    template:
      spec:
        securityContext: {runAsNonRoot: true}
        containers:
          - name: ray-head
            image: reward-cluster:0.14.0
            securityContext: *restricted
            env: &env
              - &hub_token
                name: HF_TOKEN
                valueFrom:
                  secretKeyRef: {name: reward-cluster, key: hf-token, optional: true}
              - &hub_cache {name: HF_HOME, value: /models}
              - &no_stats {name: RAY_USAGE_STATS_ENABLED, value: "0"}
              # Without a null URL, Ray still sends one report that says that reporting is off.
              - &no_report {name: RAY_USAGE_STATS_REPORT_URL, value: "none:"}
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
            readinessProbe: &ready
              httpGet: {path: /api/healthz, port: 52365}
              periodSeconds: 5
              timeoutSeconds: 5
        volumes: &volumes
          - name: models        # each pod downloads the model, unless you use models.yaml
            emptyDir: {}
  workerGroupSpecs:
    - groupName: trainer        # fixed size; only the reward group scales with the service
      replicas: 1
      minReplicas: 1
      maxReplicas: 1
      rayStartParams:
        # verl needs +transfer_queue.backend.SimpleStorage.required_node_resource=trainer
        resources: '"{\"trainer\": 1}"'
      template:
        spec:
          securityContext: {runAsNonRoot: true}
          containers:
            - name: ray-worker
              image: reward-cluster:0.14.0
              securityContext: *restricted
              env: *env
              volumeMounts: *mounts
              resources:
                requests: {cpu: "32", memory: 256Gi, nvidia.com/gpu: 8, ephemeral-storage: 2Gi}
                limits: {cpu: "32", memory: 256Gi, nvidia.com/gpu: 8}
              livenessProbe: *alive
              readinessProbe: *ready
          volumes: *volumes
    - groupName: reward
      labels:                   # the Serve config selects these Ray nodes
        reward-cluster/role: replica
      replicas: 0               # a pod that came before its replica would leave as idle
      minReplicas: 0
      maxReplicas: 8
      rayStartParams:
        num-cpus: "0"           # otherwise a trainer's CPU actors keep the pod alive
      template:
        spec:
          terminationGracePeriodSeconds: 600
          securityContext: {runAsNonRoot: true}
          containers:
            - name: ray-worker
              image: reward-cluster:0.14.0
              securityContext: *restricted
              env:
                - *hub_token
                - *hub_cache
                - *no_stats
                - *no_report
                # A deleted worker serves until its replacement is ready, or for this long.
                - &drain {name: RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S, value: "590"}
                # By default one log can take 3 GB. This also rotates the output of every actor.
                - {name: RAY_ROTATION_MAX_BYTES, value: "33554432"}
                - {name: RAY_ROTATION_BACKUP_COUNT, value: "1"}
              volumeMounts: *mounts
              resources:
                requests: {cpu: "4", memory: 32Gi, nvidia.com/gpu: 1, ephemeral-storage: 2Gi}
                limits: {cpu: "4", memory: 32Gi, nvidia.com/gpu: 1}
              livenessProbe: *alive
              readinessProbe: *ready
          volumes: *volumes
    - groupName: service        # no GPU; runs all of the service except the replicas
      labels:
        reward-cluster/role: service
      replicas: 1
      minReplicas: 1
      maxReplicas: 2            # the second replaces a pod that is being deleted
      rayStartParams: {}
      template:
        spec:
          terminationGracePeriodSeconds: 600
          securityContext: {runAsNonRoot: true}
          containers:
            - name: ray-worker
              image: reward-cluster:0.14.0
              securityContext: *restricted
              # A trainer's CPU actors can run here too, so the logs do not rotate.
              env: [*hub_token, *hub_cache, *no_stats, *no_report, *drain]
              volumeMounts: *mounts
              resources:
                requests: {cpu: "4", memory: 16Gi, ephemeral-storage: 2Gi}
                limits: {cpu: "4", memory: 16Gi}
              livenessProbe: *alive
              readinessProbe: *ready
          volumes: *volumes
