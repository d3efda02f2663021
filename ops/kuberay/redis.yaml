# Redis stores the state of Ray's head (GCS fault tolerance), so that a restarted head finds the
# running replicas.
apiVersion: v1
kind: Service
metadata:
  name: reward-redis
spec:
  selector: {app: reward-redis}
  ports:
    - {name: redis, port: 6379}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: reward-redis
spec:
  serviceName: reward-redis
  selector:
    matchLabels: {app: reward-redis}
  template:
    metadata:
      labels: {app: reward-redis}
    spec:
      # The image starts as root unless it is given its own user, 999. fsGroup lets that user write
      # to a new volume.
      securityContext: {runAsUser: 999, runAsGroup: 999, fsGroup: 999}
      containers:
        - name: redis
          image: redis:7.4.0
          securityContext:      # Pod Security `restricted`
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          args: [--appendonly, "yes", --requirepass, $(REDIS_PASSWORD)]
          env:
            - name: REDIS_PASSWORD
              valueFrom:
                secretKeyRef: {name: reward-cluster, key: redis-password}
          ports:
            - {name: redis, containerPort: 6379}
          readinessProbe:
            tcpSocket: {port: redis}
          volumeMounts:
            - {name: data, mountPath: /data}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 1Gi}
