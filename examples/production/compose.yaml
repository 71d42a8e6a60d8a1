# One machine of a raylite cluster, with the commands of the systemd units. See docs/operations/containers.md.
# Fill in the image below, and raylite.env beside this file. Then start the machine's role with Docker or podman-compose:
#
#   docker compose --profile head up -d      # on one machine
#   docker compose --profile worker up -d    # on each of the others
#   docker compose --profile proxy up -d     # where clients connect; fill in nginx.conf first
#
# `down --volumes` deletes the machine's data.

name: raylite
x-podman: {in_pod: false}

x-node: &node
  image: registry.example/raylite:TAG
  env_file: raylite.env
  entrypoint: [sh, -c]
  network_mode: host
  init: true
  # After a reboot, podman-restart.service starts only containers with this policy.
  restart: always
  stop_grace_period: 60s
  # Podman would allow only 2,048 threads.
  pids_limit: -1
  shm_size: 1gb
  ulimits: {nofile: 65536}
  volumes: ["state:/var/lib/raylite"]

services:
  head:
    <<: *node
    profiles: [head]
    container_name: raylite-head
    environment: {RAY_gcs_storage: rocksdb, RAY_gcs_storage_path: /var/lib/raylite/gcs}
    # `raylite up` must run in the container of a Ray node. An operator creates the file `hold` during a restore.
    command:
      - >-
        mkdir -p /var/lib/raylite/gcs;
        (until [ ! -e /var/lib/raylite/hold ] && raylite up $$UP_OPTIONS
        && raylite serve --every-node $$SERVE_OPTIONS; do sleep 5; done &);
        exec ray start --block --head --port=6379 --include-dashboard=false
        --node-ip-address=$${NODE_IP} --labels=$${NODE_LABELS} --temp-dir=/var/lib/raylite/ray $$START_OPTIONS
  worker:
    <<: *node
    profiles: [worker]
    container_name: raylite-worker
    command:
      - >-
        exec ray start --block --address=$${RAY_ADDRESS}
        --node-ip-address=$${NODE_IP} --labels=$${NODE_LABELS} --temp-dir=/var/lib/raylite/ray $$START_OPTIONS
  proxy:
    image: docker.io/library/nginx:stable
    profiles: [proxy]
    container_name: raylite-proxy
    # Without this timeout, a stopping nginx waits for its clients' WebSockets until it is killed.
    command: [nginx, -g, "daemon off; worker_shutdown_timeout 5s;"]
    network_mode: host
    restart: always
    volumes:
      - ./nginx.conf:/etc/nginx/conf.d/default.conf:ro
      - /etc/raylite/tls:/etc/raylite/tls:ro

volumes:
  state: {}
