# A Prometheus HA pair that scrapes a simulated GPU fleet and writes to Varve, and a Grafana that queries Varve.
#
#   docker compose -f deploy/compose.yaml up --build
#
# Grafana: http://127.0.0.1:3000 (no login), Varve: http://127.0.0.1:9433,
# Prometheus: http://127.0.0.1:9090 and :9091.
name: varve

services:
  varve:
    image: varve
    build:
      context: ..
      dockerfile: deploy/Dockerfile
    command:
      - --web.listen-address=:9433
      - --auth.anonymous-scopes=read,write,metrics # Only this stack and the host can reach the port.
      - --storage.path=/var/lib/varve
    ports: ["127.0.0.1:9433:9433"]
    volumes: [varve-data:/var/lib/varve]
    stop_grace_period: 2m # Time to finish in-flight requests and sync the WAL.
    restart: unless-stopped

  fleetgen:
    image: varve
    depends_on: [varve] # The varve service builds the image.
    entrypoint: [/usr/bin/fleetgen]
    command: [serve, --listen=:9400, --allow-remote, --nodes=16, --profile=extended]
    restart: unless-stopped

  prometheus-a:
    image: prom/prometheus:v3.16.0
    depends_on: [varve, fleetgen]
    command: &prometheus
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      - --storage.tsdb.retention.time=6h
      - --enable-feature=metadata-wal-records # Required to send metadata with remote write 2.0.
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./prometheus/prometheus-a.yml:/etc/prometheus/prometheus.yml:ro
      - ./prometheus/varve-alerts.yml:/etc/prometheus/varve-alerts.yml:ro
      - prometheus-a-data:/prometheus
    restart: unless-stopped

  prometheus-b:
    image: prom/prometheus:v3.16.0
    depends_on: [varve, fleetgen]
    command: *prometheus
    ports: ["127.0.0.1:9091:9090"]
    volumes:
      - ./prometheus/prometheus-b.yml:/etc/prometheus/prometheus.yml:ro
      - ./prometheus/varve-alerts.yml:/etc/prometheus/varve-alerts.yml:ro
      - prometheus-b-data:/prometheus
    restart: unless-stopped

  grafana:
    image: grafana/grafana:12.2.0
    depends_on: [varve]
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Admin
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /var/lib/grafana/dashboards/fleet.json
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
    ports: ["127.0.0.1:3000:3000"]
    volumes:
      - ./grafana/provisioning:/etc/grafana/provisioning:ro
      - ./grafana/dashboards:/var/lib/grafana/dashboards:ro
      - grafana-data:/var/lib/grafana
    restart: unless-stopped

volumes:
  varve-data: {}
  prometheus-a-data: {}
  prometheus-b-data: {}
  grafana-data: {}
