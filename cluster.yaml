# A Ray cluster on AWS for raylite: one head, and workers in three availability zones, each zone a raylite region.
#
#   ray get-auth-token --generate          # once: ~/.ray/auth_token, which the nodes get too
#   export RAY_AUTH_MODE=token
#   pip install boto3
#   ray up cluster.yaml                    # after filling in a subnet of each zone below
#   ray status                             # on the head: wait until all six workers are there
#   ray exec cluster.yaml 'RAY_ADDRESS=127.0.0.1:6379 raylite up --cold s3://bucket/prefix'    # raylite inside this cluster
#
# Any two nodes may be lost, or any one zone, without losing anything acknowledged or the quorum of a database: every
# node has a follower, and a database's five are on different nodes, at most two in a zone. Of all nodes only the
# head is not replaceable while it is away: Ray starts nothing anew without it.
# Ray's AWS provider launches in one AWS region. Machines elsewhere join by hand:
#   RAY_AUTH_MODE=token ray start --address=HEAD:6379 --labels=ray.io/availability-region=weur
# A region's label may be any name; those named as D1's location hints (enam, weur, apac, ...) have a place on the map.

cluster_name: raylite
max_workers: 6

provider:
  type: aws
  region: us-east-1
  availability_zone: us-east-1a,us-east-1b,us-east-1c
  # A stopped node keeps its disk, and so its followers' journals.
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
      # Canonical's Ubuntu 24.04, whichever is current.
      ImageId: resolve:ssm:/aws/service/canonical/ubuntu/server/24.04/stable/current/amd64/hvm/ebs-gp3/ami-id
      BlockDeviceMappings:
        - DeviceName: /dev/sda1
          Ebs: {VolumeSize: 100, VolumeType: gp3}
      SubnetIds: [subnet-of-us-east-1a]
  # raylite's actors ask for no CPU, so Ray takes their nodes for idle: as many at least as at most keeps them.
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
