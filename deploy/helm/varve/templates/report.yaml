{{- /* The job only calls the API. It does not get Varve's service account, which may have access to the bucket. */}}
{{- if .Values.report.enabled }}
{{- $v := .Values }}
{{- $report := $v.report }}
{{- $labels := include "varve.reportSelector" . | fromYaml }}
{{- $scheme := ternary "http" "https" (empty $v.tls.existingSecret) }}
{{- $pod := pick $v.pod "labels" "nodeSelector" "tolerations" "affinity" "priorityClassName" }}
{{- range $key, $value := $report }}{{ $_ := set $pod $key $value }}{{ end }}
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "varve.metadata" (list . "report") | nindent 2 }}
spec:
  schedule: {{ quote $report.schedule }}
  timeZone: {{ quote $report.timeZone }}
  concurrencyPolicy: Forbid
  jobTemplate:
    metadata:
      labels:
        {{- include "varve.podLabels" (list . $pod $labels) | nindent 8 }}
    spec:
      template:
        metadata:
          labels:
            {{- include "varve.podLabels" (list . $pod $labels) | nindent 12 }}
          {{- with $pod.annotations }}
          annotations: {{ toJson . }}
          {{- end }}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          {{- include "varve.podSettings" (list . $pod) | nindent 10 }}
          {{- with $pod.affinity }}
          affinity: {{ toJson . }}
          {{- end }}
          containers:
            - name: report
              {{- include "varve.containerSettings" (list . $pod) | nindent 14 }}
              args:
                - capacity
                - --url={{ $scheme }}://{{ include "varve.name" . }}-read.{{ .Release.Namespace }}.svc:9433
                - {{ print "--range=" $report.range | quote }}
                - {{ print "--output-file=/var/lib/varve/" $report.file | quote }}
                {{- with $report.tenant }}
                - {{ print "--tenant=" . | quote }}
                {{- end }}
                {{- if $report.tokenSecret }}
                - --token-file=/etc/varve/token/token
                {{- end }}
                {{- if $v.tls.existingSecret }}
                - --tls.ca-file=/etc/varve/tls/ca.crt
                {{- end }}
                {{- with $pod.extraArgs }}{{ toYaml . | nindent 16 }}{{ end }}
              volumeMounts:
                - {name: reports, mountPath: /var/lib/varve}
                {{- if $report.tokenSecret }}
                - {name: token, mountPath: /etc/varve/token}
                {{- end }}
                {{- if $v.tls.existingSecret }}
                - {name: tls, mountPath: /etc/varve/tls}
                {{- end }}
                {{- with $pod.extraVolumeMounts }}{{ toYaml . | nindent 16 }}{{ end }}
          volumes:
            - {name: reports, persistentVolumeClaim: {claimName: {{ quote $report.existingClaim }}}}
            {{- with $report.tokenSecret }}
            - {name: token, secret: {secretName: {{ quote . }}}}
            {{- end }}
            {{- with $v.tls.existingSecret }}
            {{- /* The job does not get the server's private key. */}}
            - {name: tls, secret: {secretName: {{ quote . }}, items: [{key: ca.crt, path: ca.crt}]}}
            {{- end }}
            {{- with $pod.extraVolumes }}{{ toYaml . | nindent 12 }}{{ end }}
{{- end }}
