{{- if include "amends.enabled" .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "amends.metadata" . | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "amends.selector" . | nindent 6 }}
  policyTypes: [Ingress{{ if .Values.networkPolicy.egress }}, Egress{{ end }}]
  # The health port needs no rule, because a pod always accepts traffic from its own node.
  ingress:
    {{- range $name, $peers := .Values.networkPolicy.from }}
    {{- /* Kubernetes reads an empty `from` as "everyone". */}}
    {{- if $peers }}
    - from: {{ include "amends.object" $peers }}
      ports: [{port: {{ index $.Values.ports $name | required (print "networkPolicy.from: unknown port " $name) }}}]
    {{- end }}
    {{- end }}
  egress: {{ include "amends.object" (.Values.networkPolicy.egress | default list) }}
{{- end }}
