apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "varve.metadata" (list . "") | nindent 2 }}
data:
  varve.yaml: {{ include "varve.file" .Values.config }}
  limits.yaml: {{ include "varve.file" .Values.limits }}
  {{- with .Values.prices }}
  prices.yaml: {{ include "varve.file" . }}
  {{- end }}
  {{- with .Values.organization }}
  organization.yaml: {{ include "varve.file" . }}
  {{- end }}
{{- with .Values.rules }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "varve.metadata" (list $ "rules") | nindent 2 }}
data:
  {{- range $tenant, $files := . }}
  {{- range $file, $content := $files }}
  {{- /* Keys allow fewer characters than tenant names. */}}
  {{ sha256sum $tenant | trunc 8 }}-{{ $file }}: {{ include "varve.file" $content }}
  {{- end }}
  {{- end }}
{{- end }}
