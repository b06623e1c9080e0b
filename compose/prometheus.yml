global:
  scrape_interval: 15s

rule_files:
  - rules/*.yml

scrape_configs:
  - job_name: kvbus
    static_configs:
      # n4 is optional and responds only if it has been started.
      - targets: ["n1:7403", "n2:7403", "n3:7403", "n4:7403"]
  # The gateway is optional as well.
  - job_name: kvbus-gateway
    static_configs:
      - targets: ["gateway:8080"]
