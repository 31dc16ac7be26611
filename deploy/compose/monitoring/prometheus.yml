# Scrape targets for ../compose.monitoring.yaml. Containers are discovered by their service names, so scaling a
# service needs no change here.

global:
  scrape_interval: 5s
  scrape_timeout: 4s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: loscar-server
    dns_sd_configs:
      - names: [server, shard]
        type: A
        port: 9500
        refresh_interval: 5s
    relabel_configs:
      - source_labels: [__meta_dns_name]
        target_label: service
