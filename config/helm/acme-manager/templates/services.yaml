apiVersion: v1
kind: Service
metadata:
  {{- include "acme-manager.metadata" (list . "" "server" .Values.service.labels) | nindent 2 }}
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  {{- include "acme-manager.optionalFields" (list 2 (pick .Values.service "ipFamilies" "ipFamilyPolicy")) }}
  {{- include "acme-manager.optionalFields" (list 2 (pick .Values.service "externalTrafficPolicy" "loadBalancerClass" "loadBalancerSourceRanges")) }}
  selector:
    {{- include "acme-manager.selectorLabels" (list . "server") | nindent 4 }}
  ports:
    {{- $nodePorts := ternary dict (.Values.service.nodePorts | default dict) (eq .Values.service.type "ClusterIP") }}
    - {name: https, port: {{ .Values.service.port }}, targetPort: https, appProtocol: https{{ with $nodePorts.https }}, nodePort: {{ . }}{{ end }}}
    # The nodes answer HTTP-01 challenges without TLS on their HTTPS port.
    - {name: http-01, port: {{ include "acme-manager.http01Port" . }}, targetPort: https, appProtocol: http{{ with $nodePorts.http01 }}, nodePort: {{ . }}{{ end }}}
    {{- if .Values.acmeServer.enabled }}
    - {name: acme, port: {{ .Values.acmeServer.port }}, targetPort: acme, appProtocol: https{{ with $nodePorts.acme }}, nodePort: {{ . }}{{ end }}}
    {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "acme-manager.metadata" (list . "-ring" "ring") | nindent 2 }}
spec:
  clusterIP: None
  # Nodes must find each other before they can become ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "acme-manager.selectorLabels" (list . "server") | nindent 4 }}
  ports:
    - {name: ring, port: 7946, protocol: TCP}
    - {name: ring-udp, port: 7946, protocol: UDP}
    {{- if eq .Values.storage.type "embedded" }}
    - {name: storage, port: 8200}
    - {name: storage-raft, port: 8201}
    {{- end }}
