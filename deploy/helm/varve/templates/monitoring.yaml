{{- with .Values.serviceMonitor }}
{{- if .enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "varve.metadata" (list $ "" .labels) | nindent 2 }}
spec:
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      {{- include "varve.selector" $ | nindent 6 }}
      app.kubernetes.io/component: headless
  endpoints:
    - port: http
      interval: {{ .interval }}
      {{- with .tokenSecret }}
      authorization:
        credentials: {name: {{ quote . }}, key: token}
      {{- end }}
      {{- if $.Values.tls.existingSecret }}
      scheme: https
      tlsConfig: {{ toJson .tlsConfig }}
      {{- end }}
      relabelings:
        {{- /* Alerts name the instance, and the pod's name says more than its address. */}}
        - {action: replace, sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance}
{{- end }}
{{- end }}
{{- with .Values.prometheusRule }}
{{- if .enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "varve.metadata" (list $ "" .labels) | nindent 2 }}
spec:
  {{- $.Files.Get "files/varve-alerts.yml" | nindent 2 }}
{{- end }}
{{- end }}
{{- with .Values.dashboards }}
{{- if .enabled }}
{{- $local := "http://127.0.0.1:9433" }}
{{- $url := .varveURL | default (include "varve.browserURL" $) | default $local }}
{{- range $path, $_ := $.Files.Glob "files/dashboards/*.json" }}
{{- $values := $.Values.dashboards }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "varve.name" $ }}-dashboard-{{ base $path | trimSuffix ".json" | lower | replace "_" "-" }}
  namespace: {{ $values.namespace | default $.Release.Namespace | quote }}
  labels:
    {{- mergeOverwrite (include "varve.labels" $ | fromYaml) ($values.labels | default dict) | toYaml | nindent 4 }}
  {{- with $values.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
data:
  {{- /* The sidecar writes the files of all ConfigMaps to one directory. */}}
  varve-{{ base $path }}: {{ include "varve.file" ($.Files.Get $path | replace $local (trimSuffix "/" $url)) }}
{{- else }}
{{- fail "files/dashboards is empty. It is a symbolic link, so copy the chart with helm package or cp -L." }}
{{- end }}
{{- end }}
{{- end }}
