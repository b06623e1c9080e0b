# Scrapes the cluster that `kvbus cluster up` starts on its default ports.
# For another cluster, list the http addresses of its nodes as targets.
#   prometheus --config.file=grafana/prometheus.yml
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [rules/*.yml]
scrape_configs:
  - job_name: kvbus
    static_configs:
      - targets: ["127.0.0.1:7403", "127.0.0.1:7413", "127.0.0.1:7423"]
