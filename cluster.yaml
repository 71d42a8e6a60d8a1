# A Ray cluster for raylite on AWS: one head node and six workers in three availability zones. Each zone is a raylite
# region. Fill in a subnet for each zone below, then run these commands from the repository's root:
#
#   ray get-auth-token --generate          # once; writes ~/.ray/auth_token, which is copied to the nodes
#   export RAY_AUTH_MODE=token
#   pip install boto3
#   ray up cluster.yaml
#   ray exec cluster.yaml 'ray status'     # repeat until all six workers are listed
#   ray exec cluster.yaml 'RAY_ADDRESS=127.0.0.1:6379 raylite up --cold s3://bucket/prefix'
#
# S3 credentials: every node needs to read, write, list and delete objects in the bucket. Ray gives its default IAM
# profile only to the head node, so add an `IamInstanceProfile` to each worker's `node_config`. Without it, `raylite up`
# succeeds, but primaries on the workers cannot upload to cold storage.
#
# Fault tolerance: a database's five followers run on different nodes, at most two in a zone. Losing any two nodes or
# any one zone therefore loses no acknowledged write. Databases also stay available, unless the head node is lost.
# About 60 s after the head node is lost, Ray stops its processes on all nodes, which stops every database. No
# acknowledged write is lost while the disks survive. Start Ray again, then repeat the `raylite up` command.
#
# Autoscaling: raylite starts a follower on every node that joins the cluster, up to 64 nodes. Ray's autoscaler never
# removes a node that runs an actor, so the cluster does not scale down while raylite is running.
#
# Other regions: Ray's AWS provider launches nodes in only one AWS region. Add machines elsewhere by hand:
#   RAY_AUTH_MODE=token ray start --address=HEAD:6379 --labels=ray.io/availability-region=weur
# The region label can be any name. raylite has built-in coordinates for D1's location hints (enam, weur, apac, ...).

cluster_name: raylite
max_workers: 6

provider:
  type: aws
  region: us-east-1
  availability_zone: us-east-1a,us-east-1b,us-east-1c
  # Stop nodes instead of terminating them. A stopped node keeps its disk, which holds its follower's journal.
  cache_stopped_nodes: true

auth:
  ssh_user: ubuntu

head_node_type: head
available_node_types:
  head:
    resources: {}
    labels: {ray.io/availability-region: us-east-1a}
    node_config: &machine
      InstanceType: m7i.large
      # Canonical's current Ubuntu 24.04 image.
      ImageId: resolve:ssm:/aws/service/canonical/ubuntu/server/24.04/stable/current/amd64/hvm/ebs-gp3/ami-id
      BlockDeviceMappings:
        - DeviceName: /dev/sda1
          Ebs: {VolumeSize: 100, VolumeType: gp3}
      SubnetIds: [subnet-of-us-east-1a]
  # Each zone has a fixed size. raylite's actors request no CPUs, so Ray would not start workers for them on demand.
  us-east-1a:
    resources: {}
    labels: {ray.io/availability-region: us-east-1a}
    min_workers: 2
    max_workers: 2
    node_config: *machine
  us-east-1b:
    resources: {}
    labels: {ray.io/availability-region: us-east-1b}
    min_workers: 2
    max_workers: 2
    node_config: {<<: *machine, SubnetIds: [subnet-of-us-east-1b]}
  us-east-1c:
    resources: {}
    labels: {ray.io/availability-region: us-east-1c}
    min_workers: 2
    max_workers: 2
    node_config: {<<: *machine, SubnetIds: [subnet-of-us-east-1c]}

file_mounts:
  ~/raylite: .
  ~/.ray/auth_token: ~/.ray/auth_token
rsync_exclude: [".git", ".venv", ".hypothesis", "__pycache__"]
rsync_filter: [".gitignore"]

setup_commands:
  - sudo apt-get update && sudo apt-get install -y python3-venv
  - python3 -m venv ~/venv && ~/venv/bin/pip install ~/raylite
  - grep -q venv/bin ~/.bashrc || sed -i '1i export PATH=$HOME/venv/bin:$PATH RAY_AUTH_MODE=token' ~/.bashrc
head_setup_commands:
  - ~/venv/bin/pip install boto3
worker_setup_commands: []

head_start_ray_commands:
  - export PATH=$HOME/venv/bin:$PATH RAY_AUTH_MODE=token; ray stop
  - >-
    export PATH=$HOME/venv/bin:$PATH RAY_AUTH_MODE=token RAY_worker_niceness=0; ulimit -n 65536;
    export RAY_USAGE_STATS_ENABLED=0 RAY_USAGE_STATS_REPORT_URL=disabled;
    ray start --head --port=6379 --autoscaling-config=~/ray_bootstrap_config.yaml
worker_start_ray_commands:
  - export PATH=$HOME/venv/bin:$PATH RAY_AUTH_MODE=token; ray stop
  - >-
    export PATH=$HOME/venv/bin:$PATH RAY_AUTH_MODE=token RAY_worker_niceness=0; ulimit -n 65536;
    ray start --address=$RAY_HEAD_IP:6379
