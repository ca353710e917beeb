# Replace the targets by the --http-listen addresses of your nodes. Give each cluster a group with its own label.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: understudy
    static_configs:
      - targets: ["a:7480", "b:7480", "c:7480"]
        labels: {cluster: main}
