# A Ray cluster for raylite on Kubernetes: one head node and five workers in three zones. Each zone is a raylite region.
# Each node has its own persistent volume, so a restarted pod finds its follower's journal again.
#
# This file needs the KubeRay operator 1.5.1 or later, and an image with Ray and raylite. Build the image in a clone of
# the repository, with this Dockerfile:
#
#   FROM rayproject/ray:2.60.0-py311
#   COPY --chown=1000:100 . /tmp/raylite
#   RUN pip install /tmp/raylite
#
# Fill in the image, zones and storage below, then run:
#
#   kubectl apply -f examples/kuberay.yaml
#   HEAD=$(kubectl get pod -l ray.io/cluster=raylite,ray.io/node-type=head -o name)
#   kubectl exec $HEAD -- ray status                     # repeat until all five workers are listed
#   kubectl exec $HEAD -- raylite up --cold s3://bucket/prefix
#
# S3 credentials: every pod needs to read, write, list and delete objects in the bucket. This file sets no credentials.
# Add a service account or the AWS_* environment variables to the head and to every worker group.
#
# Fault tolerance: losing any two nodes or any one zone loses no acknowledged write. Databases also stay available,
# unless the head pod is lost. Losing the head pod stops every database after about 60 s, and all of Ray's nodes
# restart. Run the `raylite up` command again then. No acknowledged write is lost while the volumes survive.
# Ray's GCS fault tolerance (`gcsFaultToleranceOptions`, with Redis) is designed to keep the workers running instead,
# but has not been tested with raylite.
#
# Autoscaling: raylite starts a follower on every node that joins the cluster, up to 64 nodes. Ray's autoscaler never
# removes a node that runs an actor, so the cluster does not scale down while raylite is running.

apiVersion: v1
kind: List
items:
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
      rayVersion: 2.60.0
      authOptions: {mode: token}
      headGroupSpec:
        labels: &c {ray.io/availability-region: zone-c}
        rayStartParams: {}
        template:
          spec:
            nodeSelector: &in-c {topology.kubernetes.io/zone: zone-c}
            securityContext: &owner {fsGroup: 100}
            containers: &containers
              - name: ray
                image: registry.example/raylite
                env:
                  - {name: RAYLITE_DATA, value: /data}
                  - {name: RAY_worker_niceness, value: "0"}
                resources: {requests: {cpu: "2", memory: 8Gi}, limits: {memory: 8Gi}}
                volumeMounts: [{name: data, mountPath: /data}]
            volumes: [{name: data, persistentVolumeClaim: {claimName: raylite-head}}]
      workerGroupSpecs:
        - groupName: a0
          replicas: 1
          minReplicas: 1
          maxReplicas: 1
          labels: &a {ray.io/availability-region: zone-a}
          rayStartParams: {}
          template:
            spec:
              nodeSelector: &in-a {topology.kubernetes.io/zone: zone-a}
              securityContext: *owner
              containers: *containers
              volumes: [{name: data, persistentVolumeClaim: {claimName: raylite-a0}}]
        - groupName: a1
          replicas: 1
          minReplicas: 1
          maxReplicas: 1
          labels: *a
          rayStartParams: {}
          template:
            spec:
              nodeSelector: *in-a
              securityContext: *owner
              containers: *containers
              volumes: [{name: data, persistentVolumeClaim: {claimName: raylite-a1}}]
        - groupName: b0
          replicas: 1
          minReplicas: 1
          maxReplicas: 1
          labels: &b {ray.io/availability-region: zone-b}
          rayStartParams: {}
          template:
            spec:
              nodeSelector: &in-b {topology.kubernetes.io/zone: zone-b}
              securityContext: *owner
              containers: *containers
              volumes: [{name: data, persistentVolumeClaim: {claimName: raylite-b0}}]
        - groupName: b1
          replicas: 1
          minReplicas: 1
          maxReplicas: 1
          labels: *b
          rayStartParams: {}
          template:
            spec:
              nodeSelector: *in-b
              securityContext: *owner
              containers: *containers
              volumes: [{name: data, persistentVolumeClaim: {claimName: raylite-b1}}]
        - groupName: c0
          replicas: 1
          minReplicas: 1
          maxReplicas: 1
          labels: *c
          rayStartParams: {}
          template:
            spec:
              nodeSelector: *in-c
              securityContext: *owner
              containers: *containers
              volumes: [{name: data, persistentVolumeClaim: {claimName: raylite-c0}}]
