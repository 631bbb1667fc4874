# Copy to Grafana's provisioning/dashboards directory. Put amends.json in `path`.
apiVersion: 1
providers:
  - name: amends
    type: file
    options:
      path: /etc/grafana/dashboards
