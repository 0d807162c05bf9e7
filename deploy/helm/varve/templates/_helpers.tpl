{{/* The prefix of object names. It leaves room for the suffixes that StatefulSets add to their pods' labels. */}}
{{- define "varve.name" -}}
{{- $name := ternary .Release.Name (print .Release.Name "-varve") (contains "varve" .Release.Name) -}}
{{- .Values.fullnameOverride | default $name | trunc 40 | trimSuffix "-" -}}
{{- end -}}

{{- define "varve.selector" -}}
app.kubernetes.io/name: varve
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{/* With the servers' name label, the proxy's pods would be offered for gossip and scraping. */}}
{{- define "varve.proxySelector" -}}
app.kubernetes.io/name: varve-oauth2-proxy
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "varve.reportSelector" -}}
app.kubernetes.io/name: varve-report
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{/* These change in upgrades, so they must stay out of selectors and volume claim templates, which are immutable. */}}
{{- define "varve.labels" -}}
{{ include "varve.selector" . }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ print .Chart.Name "-" .Chart.Version | replace "+" "_" }}
{{- with .Values.commonLabels }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{/*
An object's name, namespace and labels, in that order. It takes a list of the root context, a name suffix and,
optionally, the object's own labels, which take precedence.
*/}}
{{- define "varve.metadata" -}}
{{- $ := first . -}}
{{- $ownLabels := rest (rest .) | first | default dict -}}
name: {{ include "varve.name" $ }}{{ with index . 1 }}-{{ . }}{{ end }}
namespace: {{ $.Release.Namespace | quote }}
labels:
  {{- mergeOverwrite (include "varve.labels" $ | fromYaml) $ownLabels | toYaml | nindent 2 }}
{{- end -}}

{{- define "varve.serviceAccountName" -}}
{{- .Values.serviceAccount.name | default (ternary (include "varve.name" .) "default" .Values.serviceAccount.create) -}}
{{- end -}}

{{/* The reference to an image. It takes the image's values. */}}
{{- define "varve.image" -}}
{{ .repository }}{{ if .digest }}@{{ .digest }}{{ else }}:{{ .tag }}{{ end }}
{{- end -}}

{{/* Not empty if pods must ask the API server for their zone. From 1.35 on, Kubernetes labels them with it. */}}
{{- define "varve.looksUpZones" -}}
{{- if and .Values.cluster.zones (semverCompare "<1.35.0-0" .Capabilities.KubeVersion.Version) }}true{{ end -}}
{{- end -}}

{{/*
The keys of the values that describe workloads, separated by spaces. The modes ha and cluster share the ingesters'
StatefulSet, so that an upgrade from ha to cluster keeps the volumes.
*/}}
{{- define "varve.roles" -}}
{{- $roles := dict "single" "single" "ha" "ingester" "cluster" "ingester distributor querier ruler compactor" -}}
{{- get $roles .Values.mode -}}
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

{{/* Where people open the UI, or empty if there is no ingress. The proxy's cookies need HTTPS. */}}
{{- define "varve.browserURL" -}}
{{- if and .Values.oauth2Proxy.enabled .Values.oauth2Proxy.ingress.enabled -}}
https://{{ .Values.oauth2Proxy.ingress.host }}
{{- else if .Values.ingress.enabled -}}
{{ include "varve.ingressURL" . }}
{{- end -}}
{{- end -}}

{{- define "varve.ingressURL" -}}
http{{ if .Values.ingress.tlsSecret }}s{{ end }}://{{ .Values.ingress.host }}
{{- end -}}
