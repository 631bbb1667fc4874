# An OpenTelemetry Collector that receives OTLP, forwards traces to Jaeger and exposes metrics to Prometheus.
# On coordinators, set AMENDS_OTLP_ENDPOINT=http://collector:4317
#
# The Jaeger binary can also run this file. For Tempo or a hosted backend, change the endpoint of the
# `otlp/traces` exporter.
receivers:
  otlp:
    protocols:
      grpc:
        endpoint: 0.0.0.0:4317
      http:
        endpoint: 0.0.0.0:4318

processors:
  # Refuses data before memory runs out. Coordinators drop refused data and continue.
  memory_limiter:
    check_interval: 1s
    limit_mib: 400
    spike_limit_mib: 100
  batch:
    timeout: 1s

exporters:
  # `job` is the resource's service.name, `instance` its service.instance.id (AMENDS_NODE_NAME, else the host's name).
  prometheus:
    endpoint: 0.0.0.0:8889
    metric_expiration: 5m
  otlp/traces:
    endpoint: jaeger:4317
    tls:
      insecure: true

service:
  pipelines:
    traces:
      receivers: [otlp]
      processors: [memory_limiter, batch]
      exporters: [otlp/traces]
    metrics:
      receivers: [otlp]
      processors: [memory_limiter, batch]
      exporters: [prometheus]
