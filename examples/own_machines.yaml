# A Ray cluster for raylite on your own machines. Each machine needs ssh, rsync, and Python 3.11 to 3.14 with venv.
# Each also needs a file ~/region that holds the name of its region. Any name works. raylite has built-in coordinates
# for D1's location hints (enam, weur, apac, ...).
#
# Versions: `python3 --version` must be the same on every machine, down to the patch number, or Ray refuses the machine.
# constraints.txt pins Ray and the other packages, also for machines that you add later.
#
# Fill in the addresses and the ssh user below, then run these commands from the repository's root:
#
#   ray get-auth-token --generate                    # once; writes ~/.ray/auth_token, which is copied to the machines
#   export RAY_AUTH_MODE=token
#   ray up examples/own_machines.yaml
#   ray exec examples/own_machines.yaml 'ray status'                              # repeat until all workers are listed
#   ray exec examples/own_machines.yaml 'RAY_ADDRESS=127.0.0.1:6379 raylite up --cold s3://bucket/prefix'
#
# Cold storage: every machine needs access to it, including credentials for the bucket. raylite takes no other machine.
# With `--cold off`, followers never truncate their logs, so their journals grow with every write.
#
# Fault tolerance: with five machines, losing any two loses no acknowledged write. Databases also stay available.
#
# Partitions: RAY_health_check_failure_threshold leaves it to raylite to declare a node dead. Otherwise a head that was
# cut off would end the healthy majority when the network heals.
#
# Head node: it keeps Ray's state in RocksDB, in ~/ray-gcs. Ray calls that storage alpha. The workers serve for a day
# without the head (RAY_gcs_rpc_server_reconnect_timeout_s), and the cluster continues when Ray starts there again. If
# the head's disk may be lost, replace the two RAY_gcs_storage variables with RAY_REDIS_ADDRESS=HOST:PORT. Either way,
# the head must return at the same IP address. Ray's launcher starts nothing at boot: after a reboot of the head, repeat
# `ray up` and `raylite up`. For machines that return by themselves, see docs/operations/production.md.
#
# Firewalls: add `--set actor_ports=9000-9099` to `raylite up`, and open that range in addition to Ray's ports.

cluster_name: raylite

provider:
  type: local
  head_ip: 192.0.2.10
  worker_ips: [192.0.2.11, 192.0.2.12, 192.0.2.13, 192.0.2.14]

auth:
  ssh_user: ubuntu

# `ray up` deletes no file on a node, so each release needs its own folder. Old modules would otherwise be installed.
file_mounts:
  ~/raylite-0.7.0: .
  ~/.ray/auth_token: ~/.ray/auth_token
rsync_exclude: [".git", ".venv", ".hypothesis", "__pycache__"]
rsync_filter: [".gitignore"]

setup_commands:
  - python3 -m venv ~/venv && ~/venv/bin/pip install -c ~/raylite-0.7.0/constraints.txt ~/raylite-0.7.0
  - grep -q venv/bin ~/.bashrc || sed -i '1i export PATH=$HOME/venv/bin:$PATH RAY_AUTH_MODE=token' ~/.bashrc
  - grep -q RAY_gcs_rpc ~/.bashrc || sed -i '1i export RAY_gcs_rpc_server_reconnect_timeout_s=86400' ~/.bashrc

# Ray's autoscaler v2 is turned off, because it starts no workers with the `local` provider.
# See https://github.com/ray-project/ray/issues/57153.
head_start_ray_commands:
  - export PATH=$HOME/venv/bin:$PATH RAY_AUTH_MODE=token; ray stop
  - >-
    export PATH=$HOME/venv/bin:$PATH RAY_AUTH_MODE=token RAY_worker_niceness=0 RAY_enable_autoscaler_v2=0; ulimit -n 65536;
    export RAY_gcs_rpc_server_reconnect_timeout_s=86400 RAY_health_check_failure_threshold=28800;
    mkdir -p -m 700 ~/ray-gcs; export RAY_gcs_storage=rocksdb RAY_gcs_storage_path=$HOME/ray-gcs;
    ray start --head --port=6379 --labels=ray.io/availability-region=$(cat ~/region),raylite.io/storage=true
    --autoscaling-config=~/ray_bootstrap_config.yaml
worker_start_ray_commands:
  - export PATH=$HOME/venv/bin:$PATH RAY_AUTH_MODE=token; ray stop
  - >-
    export PATH=$HOME/venv/bin:$PATH RAY_AUTH_MODE=token RAY_worker_niceness=0; ulimit -n 65536;
    export RAY_gcs_rpc_server_reconnect_timeout_s=86400;
    ray start --address=$RAY_HEAD_IP:6379 --labels=ray.io/availability-region=$(cat ~/region),raylite.io/storage=true
