apiVersion: 1
providers:
  - name: loscar
    type: file
    allowUiUpdates: false
    options:
      path: /var/lib/grafana/boards
