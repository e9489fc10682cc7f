{{- if .Values.networkPolicy.enabled }}
{{- $servers := include "acme-manager.selectorLabels" (list . "server") | fromYaml | toJson }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "acme-manager.metadata" (list . "" "server") | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{ $servers }}
  policyTypes: [Ingress{{ if .Values.networkPolicy.egress }}, Egress{{ end }}]
  ingress:
    - from:
        - podSelector:
            matchLabels: {{ $servers }}
    {{- if eq .Values.storage.type "embedded" }}
    - from:
        - podSelector:
            matchLabels:
              {{- include "acme-manager.selectorLabels" (list . "backup") | nindent 14 }}
      ports:
        - {port: 8200}
    {{- end }}
    - ports:
        - {port: {{ include "acme-manager.httpsPort" . }}}
        {{- if .Values.acmeServer.enabled }}
        - {port: {{ include "acme-manager.acmePort" . }}}
        {{- end }}
      {{- with .Values.networkPolicy.from }}
      from:
        {{- toYaml . | nindent 8 }}
        - podSelector:
            matchLabels:
              {{- include "acme-manager.selectorLabels" (list $ "test") | nindent 14 }}
      {{- end }}
  {{- with .Values.networkPolicy.egress }}
  egress:
    - to:
        - podSelector:
            matchLabels: {{ $servers }}
    # Any host, because DNS-01 checks query the zones' authoritative name servers.
    - ports:
        - {port: 53, protocol: UDP}
        - {port: 53, protocol: TCP}
    # OpenShift's DNS pods listen on this port, and policies apply after a Service's port is translated.
    - to:
        - namespaceSelector: {}
      ports:
        - {port: 5353, protocol: UDP}
        - {port: 5353, protocol: TCP}
    {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}
