# A Ray cluster for raylite on AWS: a head node, six storage nodes in three availability zones, and autoscaled workers
# for your own tasks. Each zone is a raylite region. This file has run against a simulated EC2, but never on AWS.
#
# Create a bucket, then create the two instance profiles with examples/aws_access.yaml. Fill in a subnet for each zone
# and the bucket (COLD, at the end of this file). Then run these commands from the repository's root:
#
#   ray get-auth-token --generate            # once; writes ~/.ray/auth_token, which is copied to the nodes
#   pip install -c constraints.txt . boto3
#   ray up cluster.yaml
#   ray exec cluster.yaml 'raylite status'   # repeat until raylite runs
#
# The storage nodes start raylite once all six have joined. Each of them logs its attempts to ~/start-raylite.log.
#
# Gateways, for clients by URL: set GATEWAYS at the end of this file, and run `ray up`. Every storage node then serves
# port 8787, which a load balancer or client in Ray's security group can reach. See docs/operations/gateways.md.
#
# A repeated `ray up` restarts Ray on the head, and can restart it on all workers at once. The databases are then
# unavailable until raylite has started again, which it does by itself.
#
# To stop the cluster, stop the clients that write, and upload to cold storage first. A later `ray up` starts the same
# instances, with their databases.
#
#   ray exec cluster.yaml 'raylite down' && ray down cluster.yaml
#
# WARNING: after the first `ray up`, do not change the SSH key, or the `node_config` of the head or a storage node. Ray
# would replace those nodes, running or stopped, with nodes that have empty disks. The head's `node_config` is shared by
# all of them. To change an instance type or a disk size, replace one zone at a time (not yet run on AWS):
#
#   1. Add a node type with a new name, the zone's labels and the new `node_config`. Raise the cluster's `max_workers`.
#   2. Run `ray up cluster.yaml --no-restart`, and wait until `raylite status` lists the new nodes. If a copied file or
#      a command has changed too, Ray may restart all workers anyway.
#   3. Run `raylite drain` for the zone's old nodes, one at a time.
#   4. Set `min_workers` and `max_workers` of the old type to 0, and repeat `ray up cluster.yaml --no-restart`.
#   5. Terminate the old instances in EC2. Ray only stops them, and AWS still bills their volumes.
#
# If you have already edited a `node_config`, do not run `raylite recover`, which loses the writes that were not
# uploaded. Run `ray down`, restore the earlier file exactly, and run `ray up`, which starts the old instances.
#
# Versions: every node needs the same version of Ray, and of Python down to the patch number. constraints.txt pins the
# packages, also for nodes that start months later. The image fixes Python, so use one Ubuntu release for all nodes.
#
# Fault tolerance: a database's five followers run on different nodes, at most two in a zone. Losing any two nodes or
# any one zone therefore loses no acknowledged write. Databases also stay available.
#
# Head node: docs/operations/head-node.md explains the RAY_gcs and RAY_health_check variables. The head must return at
# the same IP address. Ray's launcher starts nothing at boot, so repeat `ray up` after a reboot of the head. For
# machines that return by themselves, see docs/operations/production.md.
#
# Autoscaling: raylite runs only on the nodes with the label raylite.io/storage, so Ray removes idle `compute` workers.
# Autoscaler v2 is turned off. After a restart, it finds the dead head in RocksDB, and stops the head's own instance.
#
# Firewalls: Ray's default security group allows all traffic between the nodes. For clients outside the group, add
# `--set actor_ports=9000-9099` to `raylite up`, and open that range in addition to Ray's ports.
#
# Other regions: Ray's AWS provider launches nodes in only one AWS region. Add machines elsewhere by hand:
#   RAY_AUTH_MODE=token ray start --address=HEAD:6379 --labels=ray.io/availability-region=weur,raylite.io/storage=true
# The region label can be any name. raylite has built-in coordinates for D1's location hints (enam, weur, apac, ...).

cluster_name: raylite
max_workers: 16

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
    labels: {ray.io/availability-region: us-east-1a, raylite.io/storage: "false"}
    node_config: &machine
      InstanceType: m7i.large
      # Canonical's current Ubuntu 24.04 image.
      ImageId: &image resolve:ssm:/aws/service/canonical/ubuntu/server/24.04/stable/current/amd64/hvm/ebs-gp3/ami-id
      BlockDeviceMappings:
        - DeviceName: /dev/sda1
          Ebs: {VolumeSize: 100, VolumeType: gp3}
      SubnetIds: [subnet-of-us-east-1a]
      IamInstanceProfile: {Name: raylite-head}
  # Each zone has a fixed size. raylite's actors request no CPUs, so Ray would not start workers for them on demand.
  us-east-1a:
    resources: {}
    labels: {ray.io/availability-region: us-east-1a, raylite.io/storage: "true"}
    min_workers: 2
    max_workers: 2
    node_config: &worker {<<: *machine, IamInstanceProfile: {Name: raylite-worker}}
  us-east-1b:
    resources: {}
    labels: {ray.io/availability-region: us-east-1b, raylite.io/storage: "true"}
    min_workers: 2
    max_workers: 2
    node_config: {<<: *worker, SubnetIds: [subnet-of-us-east-1b]}
  us-east-1c:
    resources: {}
    labels: {ray.io/availability-region: us-east-1c, raylite.io/storage: "true"}
    min_workers: 2
    max_workers: 2
    node_config: {<<: *worker, SubnetIds: [subnet-of-us-east-1c]}
  # These workers run only your code. They reach databases through the storage nodes, and need no access to the bucket.
  compute:
    resources: {}
    labels: {ray.io/availability-region: us-east-1a}
    min_workers: 0
    max_workers: 10
    node_config:
      InstanceType: m7i.large
      ImageId: *image
      SubnetIds: [subnet-of-us-east-1a]

# `ray up` deletes no file on a node, so each release needs its own folder. Old modules would otherwise be installed.
file_mounts:
  ~/raylite-0.7.0: .
  ~/.ray/auth_token: ~/.ray/auth_token
# A change to a copied file restarts Ray on the workers, so this file is not among them.
rsync_exclude: [".git", ".venv", ".hypothesis", "__pycache__", "cluster.yaml"]
rsync_filter: [".gitignore"]

setup_commands:
  - sudo apt-get update && sudo apt-get install -y python3-venv
  - python3 -m venv ~/venv && ~/venv/bin/pip install -c ~/raylite-0.7.0/constraints.txt ~/raylite-0.7.0
  - grep -q venv/bin ~/.bashrc || sed -i '1i export PATH=$HOME/venv/bin:$PATH RAY_AUTH_MODE=token' ~/.bashrc
  - grep -q RAY_gcs_rpc ~/.bashrc || sed -i '1i export RAY_gcs_rpc_server_reconnect_timeout_s=86400' ~/.bashrc
head_setup_commands:
  - ~/venv/bin/pip install -c ~/raylite-0.7.0/constraints.txt boto3
  - grep -q RAY_ADDRESS ~/.bashrc || sed -i '1i export RAY_ADDRESS=127.0.0.1:6379' ~/.bashrc
worker_setup_commands: []

head_start_ray_commands:
  - export PATH=$HOME/venv/bin:$PATH RAY_AUTH_MODE=token; ray stop
  - >-
    export PATH=$HOME/venv/bin:$PATH RAY_AUTH_MODE=token RAY_worker_niceness=0; ulimit -n 65536;
    export RAY_gcs_rpc_server_reconnect_timeout_s=86400 RAY_enable_autoscaler_v2=0;
    export RAY_health_check_failure_threshold=28800;
    export RAY_USAGE_STATS_ENABLED=0 RAY_USAGE_STATS_REPORT_URL=disabled;
    mkdir -p -m 700 ~/ray-gcs; export RAY_gcs_storage=rocksdb RAY_gcs_storage_path=$HOME/ray-gcs;
    ray start --head --port=6379 --autoscaling-config=~/ray_bootstrap_config.yaml
worker_start_ray_commands:
  - export PATH=$HOME/venv/bin:$PATH RAY_AUTH_MODE=token; ray stop
  - >-
    export PATH=$HOME/venv/bin:$PATH RAY_AUTH_MODE=token RAY_worker_niceness=0; ulimit -n 65536;
    export RAY_gcs_rpc_server_reconnect_timeout_s=86400 RAY_worker_maximum_startup_concurrency=10;
    ray start --address=$RAY_HEAD_IP:6379
  # GATEWAYS has the options of `raylite serve`: "--stop" for no gateways, or "--host 0.0.0.0" to run them.
  - >-
    export COLD=s3://YOUR_BUCKET/raylite GATEWAYS="--stop";
    export PATH=$HOME/venv/bin:$PATH RAY_AUTH_MODE=token RAY_ADDRESS=$RAY_HEAD_IP:6379 RAYLET=$(pgrep -nx raylet);
    case $RAY_OVERRIDE_LABELS in *raylite.io/storage*)
    nohup setsid --fork sh -c 'while kill -0 $RAYLET; do
    raylite up --nodes 6 --cold $COLD && raylite serve --every-node $GATEWAYS && break; sleep 10; done'
    </dev/null >~/start-raylite.log 2>&1;; esac
