{{- define "amends.name" -}}
{{ contains "amends" .Release.Name | ternary .Release.Name (print .Release.Name "-amends") | trunc 55 | trimSuffix "-" }}
{{- end }}

{{- define "amends.selector" -}}
app.kubernetes.io/name: amends
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end }}

{{- define "amends.metadata" -}}
name: {{ include "amends.name" . }}
namespace: {{ quote .Release.Namespace }}
labels: {{- include "amends.selector" . | nindent 2 }}
{{- end }}

{{/* The coordinator's settings. Entries of .Values.env override them. */}}
{{- define "amends.settings" -}}
{{- if not (or .Values.insecure (and .Values.tls.secretName .Values.auth.secretName)) }}
{{- fail "set tls.secretName and auth.secretName, or accept the risk with insecure=true" }}
{{- end }}
AMENDS_INSECURE: {{ .Values.insecure }}
AMENDS_PORT: {{ .Values.ports.grpc }}
AMENDS_HEALTH_PORT: {{ .Values.ports.health }}
AMENDS_PROMETHEUS_PORT: {{ .Values.ports.metrics }}
AMENDS_STOP_GRACE_S: {{ .Values.stopGraceSeconds }}
{{- if .Values.tls.secretName }}
AMENDS_TLS_CERT_FILE: /etc/amends/tls/tls.crt
AMENDS_TLS_KEY_FILE: /etc/amends/tls/tls.key
{{- else if or .Values.tls.requireClientCertificates .Values.tls.participants }}
{{- fail "mutual TLS needs tls.secretName" }}
{{- end }}
{{- if .Values.tls.requireClientCertificates }}
AMENDS_TLS_CLIENT_CA_FILE: /etc/amends/tls/ca.crt
{{- end }}
{{- if .Values.tls.participants }}
AMENDS_PARTICIPANT_CA_FILE: /etc/amends/tls/ca.crt
{{- end }}
{{- if .Values.auth.secretName }}
AMENDS_AUTH_FILE: /etc/amends/auth/auth.toml
{{- end }}
{{- if .Values.encryption.secretName }}
AMENDS_ENCRYPTION_KEY_FILE: /etc/amends/encryption/keys
{{- end }}
{{- if .Values.files.secretName }}
AMENDS_SECRETS_DIR: /etc/amends/files
{{- end }}
{{- end }}

{{/* The pod fields that the nodes and the migration job share. */}}
{{- define "amends.pod" -}}
automountServiceAccountToken: false
# A Service named amends would otherwise set AMENDS_PORT=tcp://...
enableServiceLinks: false
securityContext: {{ toJson .Values.podSecurityContext }}
{{ pick .Values "imagePullSecrets" "nodeSelector" "tolerations" "affinity" | toYaml }}
volumes:
  - {name: tmp, emptyDir: {}}
  {{- range $name, $source := pick .Values "tls" "auth" "encryption" "files" }}
  {{- with $source.secretName }}
  - {name: {{ $name }}, secret: {secretName: {{ quote . }}, defaultMode: 0440}}
  {{- end }}
  {{- end }}
{{- end }}

{{- define "amends.container" -}}
image: "{{ required "set image.repository to your build of deploy/Dockerfile" .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
resources: {{ toJson .Values.resources }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
envFrom: {{ toJson .Values.envFrom }}
env:
  - name: AMENDS_LEDGER_URL
    valueFrom:
      secretKeyRef:
        name: {{ required "set ledger.secretName" .Values.ledger.secretName | quote }}
        key: {{ quote .Values.ledger.secretKey }}
  {{- range $name, $value := mergeOverwrite (include "amends.settings" . | fromYaml) .Values.env }}
  {{- /* Without toJson, Helm prints 2097152 as 2.097152e+06. */}}
  - {name: {{ quote $name }}, value: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }}}
  {{- end }}
# Whole Secrets are mounted, because a subPath mount would not see rotated files.
volumeMounts:
  - {name: tmp, mountPath: /tmp}
  {{- range $name, $source := pick .Values "tls" "auth" "encryption" "files" }}
  {{- if $source.secretName }}
  - {name: {{ $name }}, mountPath: /etc/amends/{{ $name }}, readOnly: true}
  {{- end }}
  {{- end }}
{{- end }}
