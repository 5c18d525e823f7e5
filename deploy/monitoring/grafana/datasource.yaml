apiVersion: 1
datasources:
  - name: gradfold-prometheus
    uid: gradfold-prometheus
    type: prometheus
    access: proxy
    url: http://prometheus:9090
    isDefault: true
