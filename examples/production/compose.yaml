# One machine of a raylite cluster, with the commands of the systemd units. This file has never been run.
# Fill in the image below, and raylite.env beside this file. Then start the machine's role:
#
#   docker compose up -d head      # on one machine
#   docker compose up -d worker    # on each of the others
#   docker compose up -d proxy     # where clients connect; fill in nginx.conf first
#
# `docker compose down --volumes` deletes the machine's data. See docs/operations/production.md.

name: raylite

x-node: &node
  image: registry.example/raylite:TAG
  env_file: raylite.env
  entrypoint: [sh, -c]
  network_mode: host
  init: true
  restart: unless-stopped
  stop_grace_period: 60s
  shm_size: 1gb
  ulimits: {nofile: 65536}
  volumes: ["state:/var/lib/raylite"]

services:
  head:
    <<: *node
    profiles: [head]
    environment: {RAY_gcs_storage: rocksdb, RAY_gcs_storage_path: /var/lib/raylite/gcs}
    # `raylite up` must run in the container of a Ray node.
    command:
      - >-
        mkdir -p /var/lib/raylite/gcs;
        (until raylite up $$UP_OPTIONS && raylite serve --every-node $$SERVE_OPTIONS; do sleep 5; done &);
        exec ray start --block --head --port=6379 --include-dashboard=false
        --node-ip-address=$${NODE_IP} --labels=$${NODE_LABELS} --temp-dir=/var/lib/raylite/ray $$START_OPTIONS
  worker:
    <<: *node
    profiles: [worker]
    command:
      - >-
        exec ray start --block --address=$${RAY_ADDRESS}
        --node-ip-address=$${NODE_IP} --labels=$${NODE_LABELS} --temp-dir=/var/lib/raylite/ray $$START_OPTIONS
  proxy:
    image: nginx:stable
    profiles: [proxy]
    network_mode: host
    restart: unless-stopped
    volumes:
      - ./nginx.conf:/etc/nginx/conf.d/default.conf:ro
      - /etc/raylite/tls:/etc/raylite/tls:ro

volumes:
  state: {}
