# A Ray cluster for raylite on Kubernetes: a head node and five storage nodes in three zones. Each zone is a raylite
# region. Each node has its own persistent volume, so a restarted pod finds its follower's journal again. This file has
# never been run on Kubernetes.
#
# This file needs the KubeRay operator 1.6 or later, and an image with Ray and raylite. Build the image in a clone of
# the repository, with this Dockerfile:
#
#   FROM rayproject/ray:2.61.0-py311
#   COPY --chown=1000:100 . /tmp/raylite
#   RUN pip install -c /tmp/raylite/constraints.txt /tmp/raylite
#
# Every pod needs the same versions of Ray and Python, so give each build its own tag, and never push to a tag again.
#
# Fill in the image, zones, storage and bucket below, then run:
#
#   kubectl apply -f examples/kuberay.yaml
#   kubectl get pods -l raylite.io/storage=true          # repeat until all five are ready
#   kubectl exec service/raylite -- raylite token create app --scope write
#
# Clients connect to http://raylite:8787/db/NAME. For TLS, put an Ingress in front of that Service.
#
# Starts and upgrades: every storage pod runs `raylite up`, which changes nothing if raylite is running. The system
# therefore returns by itself after all pods were lost. A new image or option makes KubeRay replace all pods at once.
# A new Ray or Python also needs a new `subPath` for /gcs. See docs/operations/upgrades.md.
#
# S3 credentials: the pods run as the service account `raylite`. On EKS, its annotation below names an IAM role that may
# read, write, list and delete objects in the bucket. Elsewhere, set the AWS_* variables from a secret instead.
#
# Fault tolerance: losing any two nodes or any one zone loses no acknowledged write. Databases also stay available.
# The disruption budget lets Kubernetes evict one storage pod at a time.
#
# Head node: it keeps Ray's state in RocksDB on its volume. Ray calls that storage alpha. The workers serve for a day
# without the head, and the cluster continues when its pod returns. If the head's volume or zone may be lost, replace
# the two RAY_gcs_storage variables with `gcsFaultToleranceOptions` and a Redis server. See docs/operations/head-node.md.
#
# Autoscaling: raylite runs only on the groups with the label raylite.io/storage, so further groups can scale down.

apiVersion: v1
kind: List
items:
  - apiVersion: v1
    kind: ServiceAccount
    metadata:
      name: raylite
      annotations: {eks.amazonaws.com/role-arn: "arn:aws:iam::ACCOUNT:role/ROLE"}
  - apiVersion: v1
    kind: Service
    metadata: {name: raylite}
    spec:
      selector: {ray.io/cluster: raylite, raylite.io/storage: "true"}
      ports: [{name: http, port: 8787, targetPort: gateway}]
      sessionAffinity: ClientIP  # libSQL's connections, imports and exports live on one gateway
  - apiVersion: policy/v1
    kind: PodDisruptionBudget
    metadata: {name: raylite-storage}
    spec:
      # Kubernetes cannot count the pods of a RayCluster itself, so `maxUnavailable` would not work.
      minAvailable: 4
      selector: {matchLabels: &storage {raylite.io/storage: "true"}}
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata: {name: raylite-head}
    spec: &disk {accessModes: [ReadWriteOnce], resources: {requests: {storage: 100Gi}}}
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata: {name: raylite-a0}
    spec: *disk
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata: {name: raylite-a1}
    spec: *disk
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata: {name: raylite-b0}
    spec: *disk
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata: {name: raylite-b1}
    spec: *disk
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata: {name: raylite-c0}
    spec: *disk
  - apiVersion: ray.io/v1
    kind: RayCluster
    metadata: {name: raylite}
    spec:
      rayVersion: 2.61.0
      upgradeStrategy: {type: Recreate}  # all pods must run the same release
      authOptions: {mode: token}
      # gcsFaultToleranceOptions: {redisAddress: "redis:6379"}
      headGroupSpec:
        labels: {ray.io/availability-region: zone-c, raylite.io/storage: "false"}
        rayStartParams: {}
        template:
          spec:
            nodeSelector: &in-c {topology.kubernetes.io/zone: zone-c}
            serviceAccountName: raylite
            securityContext: &owner {fsGroup: 100}
            containers:
              - &container
                name: ray
                image: registry.example/raylite:TAG
                env:
                  - &data {name: RAYLITE_DATA, value: /data}
                  - &priority {name: RAY_worker_niceness, value: "0"}
                  - &region {name: AWS_REGION, value: us-east-1}
                  # raylite declares nodes dead. Otherwise a head that was cut off would end the healthy majority.
                  - {name: RAY_health_check_failure_threshold, value: "28800"}
                  # KubeRay's own `backend: rocksdb` sets the same variables, but needs a feature gate.
                  - {name: RAY_gcs_storage, value: rocksdb}
                  - {name: RAY_gcs_storage_path, value: /gcs}
                resources: {requests: {cpu: "2", memory: 8Gi}, limits: {memory: 8Gi}}
                volumeMounts: [&mount {name: data, mountPath: /data}, {name: data, mountPath: /gcs, subPath: gcs}]
            volumes: [{name: data, persistentVolumeClaim: {claimName: raylite-head}}]
      workerGroupSpecs:
        - groupName: a0
          replicas: 1
          minReplicas: 1
          maxReplicas: 1
          labels: &a {ray.io/availability-region: zone-a, <<: *storage}
          rayStartParams: {}
          template:
            metadata: {labels: *storage}
            spec:
              affinity: &apart  # one storage pod per machine
                podAntiAffinity:
                  requiredDuringSchedulingIgnoredDuringExecution:
                    - {labelSelector: {matchLabels: *storage}, topologyKey: kubernetes.io/hostname}
              nodeSelector: &in-a {topology.kubernetes.io/zone: zone-a}
              serviceAccountName: raylite
              securityContext: *owner
              terminationGracePeriodSeconds: 60
              containers: &containers
                - <<: *container
                  # Only workers wait for the head. The head pod must exit with its GCS, so that it is restarted.
                  env: [*data, *priority, *region, {name: RAY_gcs_rpc_server_reconnect_timeout_s, value: "86400"}]
                  # KubeRay appends `ray start` to this command.
                  args:
                    - >-
                      (until raylite up --nodes 5 --cold s3://bucket/prefix
                      && raylite serve --every-node --host 0.0.0.0; do sleep 5; done &)
                  ports: [{name: gateway, containerPort: 8787}]
                  readinessProbe: {httpGet: {path: /ready, port: gateway}, periodSeconds: 2, timeoutSeconds: 2}
                  volumeMounts: [*mount]
              volumes: [{name: data, persistentVolumeClaim: {claimName: raylite-a0}}]
        - groupName: a1
          replicas: 1
          minReplicas: 1
          maxReplicas: 1
          labels: *a
          rayStartParams: {}
          template:
            metadata: {labels: *storage}
            spec:
              affinity: *apart
              nodeSelector: *in-a
              serviceAccountName: raylite
              securityContext: *owner
              terminationGracePeriodSeconds: 60
              containers: *containers
              volumes: [{name: data, persistentVolumeClaim: {claimName: raylite-a1}}]
        - groupName: b0
          replicas: 1
          minReplicas: 1
          maxReplicas: 1
          labels: &b {ray.io/availability-region: zone-b, <<: *storage}
          rayStartParams: {}
          template:
            metadata: {labels: *storage}
            spec:
              affinity: *apart
              nodeSelector: &in-b {topology.kubernetes.io/zone: zone-b}
              serviceAccountName: raylite
              securityContext: *owner
              terminationGracePeriodSeconds: 60
              containers: *containers
              volumes: [{name: data, persistentVolumeClaim: {claimName: raylite-b0}}]
        - groupName: b1
          replicas: 1
          minReplicas: 1
          maxReplicas: 1
          labels: *b
          rayStartParams: {}
          template:
            metadata: {labels: *storage}
            spec:
              affinity: *apart
              nodeSelector: *in-b
              serviceAccountName: raylite
              securityContext: *owner
              terminationGracePeriodSeconds: 60
              containers: *containers
              volumes: [{name: data, persistentVolumeClaim: {claimName: raylite-b1}}]
        - groupName: c0
          replicas: 1
          minReplicas: 1
          maxReplicas: 1
          labels: {ray.io/availability-region: zone-c, <<: *storage}
          rayStartParams: {}
          template:
            metadata: {labels: *storage}
            spec:
              affinity: *apart
              nodeSelector: *in-c
              serviceAccountName: raylite
              securityContext: *owner
              terminationGracePeriodSeconds: 60
              containers: *containers
              volumes: [{name: data, persistentVolumeClaim: {claimName: raylite-c0}}]
