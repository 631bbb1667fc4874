apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "amends.metadata" . | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "amends.selector" . | nindent 6 }}
