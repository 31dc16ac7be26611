apiVersion: 1
datasources:
  - name: Prometheus
    uid: loscar-prometheus
    type: prometheus
    access: proxy
    url: http://prometheus:9090
    isDefault: true
    editable: false
    jsonData:
      timeInterval: 5s
