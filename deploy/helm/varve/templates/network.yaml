{{- $cluster := ne .Values.mode "single" }}
{{- $name := include "varve.name" . }}
{{- /* For peer discovery and scraping. Pods must join the cluster to become ready, so it lists those that are not. */}}
apiVersion: v1
kind: Service
metadata:
  {{- include "varve.metadata" (list . "headless") | nindent 2 }}
    app.kubernetes.io/component: headless
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "varve.selector" . | nindent 4 }}
  ports:
    - {name: http, port: 9433, protocol: TCP}
    {{- if $cluster }}
    - {name: gossip, port: 9435, protocol: TCP}
    {{- end }}
{{- range $path, $role := dict "write" "distributor" "read" "querier" }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "varve.metadata" (list $ $path) | nindent 2 }}
  {{- with $.Values.service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ $.Values.service.type }}
  {{- if eq $path "write" }}
  sessionAffinity: {{ $.Values.service.writeSessionAffinity | default "None" }}
  {{- end }}
  selector:
    {{- include "varve.selector" $ | nindent 4 }}
    {{- /* The other modes have only one workload. */}}
    app.kubernetes.io/component: {{ ternary $role (include "varve.roles" $) (eq $.Values.mode "cluster") }}
  ports:
    - {name: http, port: 9433, protocol: TCP, appProtocol: http{{ if $.Values.tls.existingSecret }}s{{ end }}}
{{- end }}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "varve.metadata" (list . "") | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "varve.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {port: 9433, protocol: TCP}
      {{- with .Values.networkPolicy.httpFrom }}
      from:
        {{- toYaml . | nindent 8 }}
        {{- if $.Values.oauth2Proxy.enabled }}
        - podSelector:
            matchLabels:
              {{- include "varve.proxySelector" $ | nindent 14 }}
        {{- end }}
        {{- if $.Values.report.enabled }}
        - podSelector:
            matchLabels:
              {{- include "varve.reportSelector" $ | nindent 14 }}
        {{- end }}
      {{- end }}
    {{- if $cluster }}
    - ports:
        - {port: 9434, protocol: TCP}
        - {port: 9435, protocol: TCP}
        - {port: 9435, protocol: UDP}
      from:
        - podSelector:
            matchLabels:
              {{- include "varve.selector" . | nindent 14 }}
    {{- end }}
    {{- with .Values.networkPolicy.extraIngress }}{{ toYaml . | nindent 4 }}{{ end }}
{{- end }}
{{- with .Values.ingress }}
{{- if .enabled }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  {{- include "varve.metadata" (list $ "") | nindent 2 }}
  {{- with .annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  {{- with .className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  {{- if .tlsSecret }}
  tls:
    - {hosts: [{{ quote .host }}], secretName: {{ quote .tlsSecret }}}
  {{- end }}
  rules:
    - host: {{ quote .host }}
      http:
        paths:
          {{- range $prefix := list "" "/prometheus" }}
          {{- range list "/api/v1/write" "/api/v1/push" "/api/v1/otlp" "/otlp" }}
          - path: {{ $prefix }}{{ . }}
            pathType: Prefix
            backend: {service: {name: {{ $name }}-write, port: {name: http}}}
          {{- end }}
          {{- end }}
          - path: /
            pathType: Prefix
            backend: {service: {name: {{ $name }}-read, port: {name: http}}}
{{- end }}
{{- end }}
