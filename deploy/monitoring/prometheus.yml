# Prometheus configuration for deploy/torchrun/compose.yaml.
# Elsewhere, replace gradfoldd:7434 by your server.
global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: gradfoldd
    # Made by `gradfoldctl token new --role metrics --quiet`, and the certificate in identity.pem.
    # For a server that listens on 127.0.0.1 only, delete these lines.
    scheme: https
    authorization:
      credentials_file: /tokens/prometheus
    tls_config:
      ca_file: /tokens/server.crt
      server_name: gradfoldd
    static_configs:
      - targets: [gradfoldd:7434]
