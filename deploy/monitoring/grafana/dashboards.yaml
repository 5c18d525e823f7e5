apiVersion: 1
providers:
  - name: gradfold
    type: file
    options:
      path: /var/lib/grafana/dashboards
