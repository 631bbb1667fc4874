apiVersion: v1
kind: Service
metadata: {{- include "amends.metadata" . | nindent 2 }}
spec:
  selector: {{- include "amends.selector" . | nindent 4 }}
  ports:
    # A service mesh would treat a port named grpc as plaintext unless appProtocol says otherwise.
    - {name: grpc, port: {{ .Values.ports.grpc }}, targetPort: grpc, appProtocol: {{ empty .Values.tls.secretName | ternary "grpc" "tls" }}}
    - {name: metrics, port: {{ .Values.ports.metrics }}, targetPort: metrics}
