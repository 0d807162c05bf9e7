{{/* The prefix of object names. It leaves room for the suffixes that StatefulSets add to their pods' labels. */}}
{{- define "varve.name" -}}
{{- $name := ternary .Release.Name (print .Release.Name "-varve") (contains "varve" .Release.Name) -}}
{{- .Values.fullnameOverride | default $name | trunc 40 | trimSuffix "-" -}}
{{- end -}}

{{- define "varve.selector" -}}
app.kubernetes.io/name: varve
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "varve.labels" -}}
{{ include "varve.selector" . }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ print .Chart.Name "-" .Chart.Version | replace "+" "_" }}
{{- end -}}

{{/* An object's name, namespace and labels, in that order. It takes a list of the root context and a name suffix. */}}
{{- define "varve.metadata" -}}
{{- $ := first . -}}
name: {{ include "varve.name" $ }}{{ with last . }}-{{ . }}{{ end }}
namespace: {{ $.Release.Namespace | quote }}
labels:
  {{- include "varve.labels" $ | nindent 2 }}
{{- end -}}

{{/* The keys of the values that describe workloads, separated by spaces. */}}
{{- define "varve.roles" -}}
{{- ternary "ingester distributor querier ruler compactor" "single" (eq .Values.mode "cluster") -}}
{{- end -}}

{{/* The content of a file that is given as text or as an object, as a YAML block scalar under a key of depth one. */}}
{{- define "varve.file" -}}
|2
{{- ternary . (toYaml .) (kindIs "string" .) | nindent 4 -}}
{{- end -}}

{{/* The flags that a configuration sets, each followed by a space. */}}
{{- define "varve.flags" -}}
{{- range $key, $value := . -}}
  {{- if kindIs "map" $value -}}
    {{- range include "varve.flags" $value | splitList " " | compact }}{{ $key }}.{{ . }} {{ end -}}
  {{- else -}}
    {{- print $key " " -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{- define "varve.ingressURL" -}}
http{{ if .Values.ingress.tlsSecret }}s{{ end }}://{{ .Values.ingress.host }}
{{- end -}}
