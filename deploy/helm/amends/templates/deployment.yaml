apiVersion: apps/v1
kind: Deployment
metadata: {{- include "amends.metadata" . | nindent 2 }}
spec:
  replicas: {{ .Values.replicaCount }}
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector:
    matchLabels: {{- include "amends.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{ merge (include "amends.selector" . | fromYaml) (include "amends.podLabels" . | fromJson) | toJson }}
      annotations: {{ include "amends.strings" (.Values.podAnnotations | default dict) }}
    spec:
      {{- include "amends.pod" . | nindent 6 }}
      # The margin covers the preStop hook and the release of the node's sagas.
      terminationGracePeriodSeconds: {{ add (include "amends.stopGrace" .) 25 }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "amends.selector" . | nindent 14 }}
      containers:
        - name: coordinator
          args: [serve, --host, {{ get (kindIs "map" .Values.env | ternary .Values.env dict) "AMENDS_HOST" | default "0.0.0.0" | quote }}]
          {{- include "amends.container" . | nindent 10 }}
          ports:
            {{- range $name, $port := .Values.ports }}
            - {name: {{ $name }}, containerPort: {{ $port }}}
            {{- end }}
          startupProbe:
            grpc: {port: {{ .Values.ports.health }}, service: liveness}
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            grpc: {port: {{ .Values.ports.health }}, service: liveness}
            timeoutSeconds: 5
          readinessProbe:
            grpc: {port: {{ .Values.ports.health }}, service: readiness}
            periodSeconds: 3
            timeoutSeconds: 3
          lifecycle:
            # The pod must leave the Service before it refuses requests, or clients could reconnect to it.
            preStop:
              exec: {command: [sleep, "5"]}
