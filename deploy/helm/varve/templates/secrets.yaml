{{- with .Values.auth.credentials }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "varve.metadata" (list $ "credentials") | nindent 2 }}
data:
  credentials.yaml: {{ ternary . (toYaml .) (kindIs "string" .) | b64enc }}
{{- end }}
{{- with .Values.objstore.config }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "varve.metadata" (list $ "bucket") | nindent 2 }}
data:
  bucket.yaml: {{ toYaml . | b64enc }}
{{- end }}
{{- if and (ne .Values.mode "single") (not .Values.cluster.existingSecret) }}
{{- $current := lookup "v1" "Secret" .Release.Namespace (print (include "varve.name" .) "-cluster") }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "varve.metadata" (list . "cluster") | nindent 2 }}
{{- /* Without lookup, each rendering has a new secret. Applying it must fail, not split the cluster. */}}
immutable: true
data:
  cluster-secret: {{ dig "data" "cluster-secret" (randBytes 32 | b64enc) $current }}
{{- end }}
