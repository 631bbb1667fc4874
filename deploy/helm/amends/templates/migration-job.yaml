# The job's pod lacks the nodes' selector labels, so the Service and the disruption budget ignore it.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "amends.name" . }}-migrate
  namespace: {{ quote .Release.Namespace }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 4
  template:
    metadata:
      labels: {{ include "amends.podLabels" . }}
      {{- $annotations := deepCopy (.Values.podAnnotations | default dict) }}
      {{- range $name, $value := (.Values.migration | default dict).podAnnotations }}{{ $_ := set $annotations $name $value }}{{ end }}
      annotations: {{ include "amends.strings" $annotations }}
    spec:
      restartPolicy: Never
      {{- include "amends.pod" . | nindent 6 }}
      containers:
        - name: migrate
          args: [migrate]
          {{- include "amends.container" . | nindent 10 }}
