{{- /*
All ingesters form one StatefulSet, even across zones. Kubernetes would update one per zone at the same time, and writes
would lose their quorum.
*/}}
{{- range $role := include "varve.roles" . | splitList " " }}
{{- $values := get $.Values $role }}
{{- $selector := set (include "varve.selector" $ | fromYaml) "app.kubernetes.io/component" $role }}
---
apiVersion: apps/v1
kind: {{ if $values.persistence }}StatefulSet{{ else }}Deployment{{ end }}
metadata:
  {{- include "varve.metadata" (list $ (trimPrefix "single" $role)) | nindent 2 }}
    app.kubernetes.io/component: {{ $role }}
spec:
  replicas: {{ dig "replicas" 1 $values }}
  selector: {matchLabels: {{ toJson $selector }}}
  {{- with $values.persistence }}
  serviceName: {{ include "varve.name" $ }}-headless
  podManagementPolicy: Parallel {{- /* Speeds up recovery after a full outage. Updates still go one by one. */}}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources: {requests: {storage: {{ .size }}}}
  {{- else }}
  strategy:
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  {{- end }}
  template:
    {{- include "varve.pod" (list $ $role) | nindent 4 }}
{{- if and $.Values.podDisruptionBudget.enabled $values.replicas }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "varve.metadata" (list $ $role) | nindent 2 }}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {{ toJson $selector }}}
{{- end }}
{{- end }}
