# A Prometheus configuration for a raylite cluster. Prometheus finds the nodes in Ray's service discovery file, and
# authenticates with the cluster token. Before you start Prometheus:
#
# 1. Replace TEMP below with the value of `temp_dir` in the data directory's cluster.json. For a Ray cluster that you
#    started yourself, use Ray's temporary directory (by default /tmp/ray).
# 2. Save the cluster token in a file named `token` next to this file. The token is the value of `token` in
#    cluster.json. For a Ray cluster that you started yourself, `ray get-auth-token` prints it.
global:
  scrape_interval: 10s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: ray
    file_sd_configs:
      - files: [TEMP/prom_metrics_service_discovery.json]
    authorization:
      credentials_file: token
