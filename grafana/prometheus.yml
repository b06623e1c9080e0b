# Scrapes the nodes that targets.yml lists. Prometheus notices changes to that file without a restart.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [rules/*.yml]
scrape_configs:
  - job_name: kvbus
    file_sd_configs:
      - files: [targets.yml]
