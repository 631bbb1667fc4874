# Helm values with numbers and booleans in fields where Kubernetes requires strings.
image: {tag: 20260101}
imagePullSecrets: [registry, {name: 1234567}]
ledger: {secretName: 20260101}
podAnnotations: {scrape: true, port: 9464, build: 20260101, url: "http://a:1/b?c=d&e: f", inject: true}
migration: {podAnnotations: {inject: false}}
podLabels: {cost-center: 1234567, mesh: false}
podSecurityContext: {runAsUser: 1000660000}
nodeSelector: {spot: false, generation: 5}
tolerations: [{key: spot, value: true, effect: NoExecute, tolerationSeconds: 3000000}]
affinity:
  nodeAffinity:
    preferredDuringSchedulingIgnoredDuringExecution:
      - {weight: 1, preference: {matchExpressions: [{key: cores, operator: Gt, values: [8]}]}}
env:
  AMENDS_HOST: "::"
  AMENDS_STOP_GRACE_S: 0
  AMENDS_MAX_RUNNING_BYTES: 4294967296
  UNSET: null
  POD: {valueFrom: {fieldRef: {fieldPath: metadata.name}}}
networkPolicy: {from: {grpc: [{podSelector: {matchLabels: {client: true}}}]}}
