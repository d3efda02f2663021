# rayservice.yaml for autoscaling over months: with a shared model volume and a larger Redis.
# Redis has to run first, so apply this in two parts; see ops/docs/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [redis.yaml, models.yaml, rayservice.yaml]
patches:
  - target: {name: reward-redis}
    patch: |
      - {op: add, path: /metadata/labels, value: {app: reward-redis}}
  # Kubernetes rejects this change for a StatefulSet that already exists.
  - target: {kind: StatefulSet, name: reward-redis}
    patch: |
      - {op: replace, path: /spec/volumeClaimTemplates/0/spec/resources/requests/storage, value: 10Gi}
  # The replicas read the weights, and the `service` pod reads the tokenizer.
  - target: {kind: RayService, name: reward}
    patch: |
      - op: replace
        path: /spec/rayClusterConfig/workerGroupSpecs/0/template/spec/volumes/0
        value: {name: models, persistentVolumeClaim: {claimName: reward-models}}
      - op: add
        path: /spec/rayClusterConfig/workerGroupSpecs/0/template/spec/securityContext
        value: {runAsNonRoot: true, fsGroup: 1000, fsGroupChangePolicy: OnRootMismatch}
      - op: replace
        path: /spec/rayClusterConfig/workerGroupSpecs/1/template/spec/volumes/0
        value: {name: models, persistentVolumeClaim: {claimName: reward-models}}
      - op: add
        path: /spec/rayClusterConfig/workerGroupSpecs/1/template/spec/securityContext
        value: {runAsNonRoot: true, fsGroup: 1000, fsGroupChangePolicy: OnRootMismatch}
