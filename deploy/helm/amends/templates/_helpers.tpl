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

{{/* A value as a quoted string. Without toJson, Helm prints 2097152 as 2.097152e+06. */}}
{{- define "amends.string" -}}
{{ kindIs "string" . | ternary . (toJson .) | toJson }}
{{- end }}

{{/* Not empty if a value is true. With --set-string, false arrives as a string, which templates count as true. */}}
{{- define "amends.enabled" -}}
{{- $text := . | default false | toString | lower }}
{{- if has $text (list "true" "yes" "y" "on" "1") }}true
{{- else if not (has $text (list "false" "no" "n" "off" "0")) }}{{ fail (printf "expected true or false, got %q" $text) }}
{{- end }}
{{- end }}

{{/* Refuses the values that would render a manifest which Kubernetes rejects, or which does not do what they say. */}}
{{- define "amends.check" -}}
{{- if not (kindIs "map" (.Values.env | default dict)) }}
{{- fail "env must be a map, such as {AMENDS_LEDGER_NAME: shop}" }}
{{- end }}
{{- $maps := pick .Values "podAnnotations" "podLabels" "nodeSelector" }}
{{- $_ := set $maps "migration.podAnnotations" (.Values.migration | default dict).podAnnotations }}
{{- range $name, $map := $maps }}
{{- if not (kindIs "map" ($map | default dict)) }}{{ fail (printf "%s must be a map; use null to empty it" $name) }}{{ end }}
{{- range $key, $value := $map }}
{{- if kindIs "map" $value }}
{{- fail (printf "%s.%s must be a string; with --set, escape each dot in a key, as in kubernetes\\.io/os" $name $key) }}
{{- end }}
{{- end }}
{{- end }}
{{- $lists := pick .Values "tolerations" "envFrom" }}
{{- $_ := set $lists "networkPolicy.egress" .Values.networkPolicy.egress }}
{{- range $port, $peers := .Values.networkPolicy.from }}{{ $_ := set $lists (print "networkPolicy.from." $port) $peers }}{{ end }}
{{- if eq (toJson .Values.imagePullSecrets) `"[]"` }}{{ $_ := set $lists "imagePullSecrets" "[]" }}{{ end }}
{{- range $name, $list := $lists }}
{{- if not (kindIs "slice" ($list | default list)) }}{{ fail (printf "%s must be a list; use --set-json, or null to empty it" $name) }}{{ end }}
{{- end }}
{{- $ports := dict "AMENDS_PORT" "grpc" "AMENDS_HEALTH_PORT" "health" "AMENDS_PROMETHEUS_PORT" "metrics" }}
{{- range $name, $port := $ports }}
{{- $value := get ($.Values.env | default dict) $name }}
{{- if and $value (ne (toString $value) (toString (get $.Values.ports $port))) }}
{{- fail (printf "set ports.%s instead of env.%s, because the probes and the Service use it too" $port $name) }}
{{- end }}
{{- end }}
{{- end }}

{{/* The whole seconds that a node may take to stop. */}}
{{- define "amends.stopGrace" -}}
{{- $seconds := .Values.stopGraceSeconds }}
{{- with .Values.env }}{{ $seconds = get . "AMENDS_STOP_GRACE_S" | default $seconds }}{{ end }}
{{- if kindIs "map" $seconds }}{{ $seconds = .Values.stopGraceSeconds }}{{ end }}
{{- if not (regexMatch `^[0-9]+(\.[0-9]+)?$` (toString $seconds)) }}
{{- fail (printf "set stopGraceSeconds to a number without a unit, got %v" $seconds) }}
{{- end }}
{{- float64 $seconds | ceil | int }}
{{- end }}

{{/* A value as JSON, with every number and boolean as a string and without null entries. */}}
{{- define "amends.strings" -}}
{{- $items := list }}
{{- if kindIs "map" . }}
{{- range $key, $value := . }}
{{- if not (kindIs "invalid" $value) }}
{{- $items = append $items (printf "%s: %s" (toJson $key) (include "amends.strings" $value)) }}
{{- end }}
{{- end }}
{{- printf "{%s}" (join ", " $items) }}
{{- else if kindIs "slice" . }}
{{- range . }}{{ $items = append $items (include "amends.strings" .) }}{{ end }}
{{- printf "[%s]" (join ", " $items) }}
{{- else }}
{{- include "amends.string" . }}
{{- end }}
{{- end }}

{{/* A Kubernetes object as JSON. The API server rejects a number or boolean in the fields that this makes strings. */}}
{{- define "amends.object" -}}
{{- $items := list }}
{{- if kindIs "map" . }}
{{- range $key, $value := . }}
{{- if not (kindIs "invalid" $value) }}
{{- $isText := has $key (list "key" "name" "namespaces" "matchLabels" "value" "values") }}
{{- $items = append $items (printf "%s: %s" (toJson $key) (include (ternary "amends.strings" "amends.object" $isText) $value)) }}
{{- end }}
{{- end }}
{{- printf "{%s}" (join ", " $items) }}
{{- else if kindIs "slice" . }}
{{- range . }}{{ $items = append $items (include "amends.object" .) }}{{ end }}
{{- printf "[%s]" (join ", " $items) }}
{{- else }}
{{- toJson . }}
{{- end }}
{{- end }}

{{/* The labels of .Values.podLabels, as a map. */}}
{{- define "amends.podLabels" -}}
{{- range $name, $_ := include "amends.selector" . | fromYaml }}
{{- if hasKey ($.Values.podLabels | default dict) $name }}
{{- fail (printf "podLabels must not set %s, which selects the nodes" $name) }}
{{- end }}
{{- end }}
{{- include "amends.strings" (.Values.podLabels | default dict) }}
{{- end }}

{{/* The coordinator's settings. Entries of .Values.env override them. */}}
{{- define "amends.settings" -}}
{{- if not (or (include "amends.enabled" .Values.insecure) (and .Values.tls.secretName .Values.auth.secretName)) }}
{{- fail "set tls.secretName and auth.secretName, or accept the risk with insecure=true" }}
{{- end }}
{{- $clients := include "amends.enabled" .Values.tls.requireClientCertificates }}
{{- $participants := and .Values.tls.secretName (include "amends.enabled" .Values.tls.participants) }}
{{- if not (or $participants (include "amends.enabled" .Values.insecure)) }}
{{- fail "set tls.participants=true, or accept plaintext calls to participants with insecure=true" }}
{{- end }}
AMENDS_INSECURE: {{ include "amends.enabled" .Values.insecure | default false }}
AMENDS_PORT: {{ .Values.ports.grpc }}
AMENDS_HEALTH_PORT: {{ .Values.ports.health }}
AMENDS_PROMETHEUS_PORT: {{ .Values.ports.metrics }}
AMENDS_STOP_GRACE_S: {{ .Values.stopGraceSeconds }}
{{- if .Values.tls.secretName }}
AMENDS_TLS_CERT_FILE: /etc/amends/tls/tls.crt
AMENDS_TLS_KEY_FILE: /etc/amends/tls/tls.key
{{- else if $clients }}
{{- fail "mutual TLS needs tls.secretName" }}
{{- end }}
{{- if $clients }}
AMENDS_TLS_CLIENT_CA_FILE: /etc/amends/tls/ca.crt
{{- end }}
{{- if $participants }}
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
{{- include "amends.check" . -}}
automountServiceAccountToken: false
{{- with .Values.serviceAccountName }}
serviceAccountName: {{ include "amends.string" . }}
{{- end }}
# A Service named amends would otherwise set AMENDS_PORT=tcp://...
enableServiceLinks: false
securityContext: {{ include "amends.object" (.Values.podSecurityContext | default dict) }}
{{- $secrets := list }}
{{- range kindIs "string" .Values.imagePullSecrets | ternary (list .Values.imagePullSecrets | compact) .Values.imagePullSecrets }}
{{- $secrets = append $secrets (kindIs "map" . | ternary . (dict "name" .)) }}
{{- end }}
imagePullSecrets: {{ include "amends.strings" $secrets }}
nodeSelector: {{ include "amends.strings" (.Values.nodeSelector | default dict) }}
tolerations: {{ include "amends.object" (.Values.tolerations | default list) }}
affinity: {{ include "amends.object" (.Values.affinity | default dict) }}
volumes:
  - {name: tmp, emptyDir: {}}
  {{- range $name, $source := pick .Values "tls" "auth" "encryption" "files" }}
  {{- with $source.secretName }}
  - {name: {{ $name }}, secret: {secretName: {{ include "amends.string" . }}, defaultMode: 0440}}
  {{- end }}
  {{- end }}
{{- end }}

{{- define "amends.container" -}}
{{- $tag := .Values.image.tag | default .Chart.AppVersion }}
{{- if and (kindIs "float64" $tag) (contains "." (toJson $tag)) }}
{{- fail "put image.tag in quotes: YAML reads 1.10 as the number 1.1" }}
{{- end -}}
image: "{{ required "set image.repository to your build of deploy/Dockerfile" .Values.image.repository }}:{{ include "amends.string" $tag | trimAll "\"" }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
resources: {{ toJson .Values.resources }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
envFrom: {{ include "amends.object" (.Values.envFrom | default list) }}
{{- $ledger := dict "name" (required "set ledger.secretName" .Values.ledger.secretName) "key" .Values.ledger.secretKey }}
{{- $env := include "amends.settings" . | fromYaml }}
{{- $_ := set $env "AMENDS_LEDGER_URL" (dict "valueFrom" (dict "secretKeyRef" $ledger)) }}
{{- range $name, $value := .Values.env }}
{{- if not (kindIs "invalid" $value) }}{{ $_ := set $env $name $value }}{{ end }}
{{- end }}
# References come first, because $(NAME) in a value expands only earlier variables.
env:
  {{- $plain := dict }}
  {{- range $name, $value := $env }}
  {{- if hasKey (kindIs "map" $value | ternary $value dict) "valueFrom" }}
  - {name: {{ quote $name }}, valueFrom: {{ include "amends.object" $value.valueFrom }}}
  {{- else }}{{ $_ := set $plain $name $value }}{{ end }}
  {{- end }}
  {{- range $name, $value := $plain }}
  {{- if hasKey (kindIs "map" $value | ternary $value dict) "value" }}{{ $value = $value.value }}{{ end }}
  - {name: {{ quote $name }}, value: {{ include "amends.string" $value }}}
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
