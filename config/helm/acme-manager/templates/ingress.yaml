{{- $service := include "acme-manager.fullname" . -}}
{{- $ingress := .Values.ingress -}}
{{- if $ingress.enabled }}
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  {{- include "acme-manager.metadata" (list . "" "server") | nindent 2 }}
  {{- with $ingress.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- with $ingress.className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  tls:
    - hosts: [{{ quote $ingress.host }}]
      {{- with $ingress.tlsSecret }}
      secretName: {{ quote . }}
      {{- end }}
  rules:
    - host: {{ quote $ingress.host }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend: {service: {name: {{ $service }}, port: {name: https}}}
{{- end }}
{{- if $ingress.http01.enabled }}
{{- /* Some versions of ingress-nginx reject a Prefix with a dot. Cloud load balancers match the other type exactly. */}}
{{- $pathType := $ingress.http01.pathType | default (ternary "ImplementationSpecific" "Prefix" (contains "nginx" ($ingress.className | default ""))) }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  {{- include "acme-manager.metadata" (list . "-http-01" "server") | nindent 2 }}
  {{- with $ingress.http01.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- with $ingress.className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  rules:
    {{- range $ingress.http01.hosts | default (list "") }}
    - http:
        paths:
          - path: /.well-known/acme-challenge/
            pathType: {{ $pathType }}
            backend: {service: {name: {{ $service }}, port: {name: http-01}}}
      {{- with . }}
      host: {{ quote . }}
      {{- end }}
    {{- end }}
{{- end }}
