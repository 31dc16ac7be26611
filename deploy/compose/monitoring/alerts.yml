# Alerts on the metrics of docs/reference/metrics.md. Prometheus lists them under /alerts. To receive notifications,
# configure an Alertmanager in prometheus.yml.

groups:
  - name: loscar
    rules:
      - alert: LoscarServerGone
        # Ignore a server whose run had finished when it was last scraped.
        expr: >-
          max by (service) (last_over_time(loscar_server_phase{phase!~"waiting|finished"}[30m])) == 1
          unless on (service) up{job="loscar-server"} == 1
        for: 2m
        annotations:
          summary: "{{ $labels.service }} is down during a run; by default, workers wait 10 minutes for it"
      - alert: LoscarRunStalled
        expr: loscar_server_round_open_seconds > 2 * loscar_server_max_deadline_seconds
        for: 5m
        annotations:
          summary: "a round of {{ $labels.service }} has been open for {{ $value | humanizeDuration }}"
      - alert: LoscarWorkerMissing
        expr: >-
          sum by (service) (loscar_server_members) < max_over_time(sum by (service) (loscar_server_members)[1h:1m])
          and on (service) loscar_server_phase{phase="running"} == 1
        for: 10m
        annotations:
          summary: "{{ $value }} workers are in the run of {{ $labels.service }}, fewer than an hour ago"
      - alert: LoscarWorkerRejected
        expr: sum by (service) (increase(loscar_server_departures_total{reason="rejected"}[10m])) > 0
        annotations:
          summary: "{{ $labels.service }} has removed a worker for an invalid message; `loscar status` shows the error"
