# Overlay for compose.yaml that adds Prometheus, which scrapes every server, and a Grafana dashboard at
# http://127.0.0.1:3000 on this host. See docs/reference/metrics.md for the metrics.

x-monitoring: &monitoring
  restart: on-failure
  logging:
    driver: local
  security_opt:
    - no-new-privileges:true
  cap_drop:
    - ALL

services:
  server:
    environment:
      LOSCAR_METRICS: 0.0.0.0:9500

  prometheus:
    <<: *monitoring
    image: prom/prometheus:v2.53.5
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      - --storage.tsdb.retention.time=15d
    ports:
      - "${LOSCAR_PROMETHEUS_PORT:-127.0.0.1:9090}:9090"
    volumes:
      - {type: bind, source: ./deploy/compose/monitoring/prometheus.yml, target: /etc/prometheus/prometheus.yml, read_only: true}
      - {type: bind, source: ./deploy/compose/monitoring/alerts.yml, target: /etc/prometheus/alerts.yml, read_only: true}
      - prometheus:/prometheus

  grafana:
    <<: *monitoring
    image: grafana/grafana:11.6.4
    depends_on:
      - prometheus
    environment:
      # Anyone who can reach the port has read-only access. Login is disabled, so there is no password to manage.
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer
      GF_AUTH_BASIC_ENABLED: "false"
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /var/lib/grafana/boards/loscar.json
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
    ports:
      - "${LOSCAR_GRAFANA_PORT:-127.0.0.1:3000}:3000"
    volumes:
      - {type: bind, source: ./deploy/compose/monitoring/grafana/provisioning, target: /etc/grafana/provisioning, read_only: true}
      - {type: bind, source: ./deploy/compose/monitoring/grafana/boards, target: /var/lib/grafana/boards, read_only: true}
      - grafana:/var/lib/grafana/data

volumes:
  grafana:
  prometheus:
