{{- if .Values.backup.enabled }}
{{- $v := .Values }}
{{- $name := include "varve.name" . }}
{{- $pod := deepCopy $v.pod }}
{{- range $key, $value := $v.backup }}{{ $_ := set $pod $key $value }}{{ end }}
{{- /* With the servers' name label, the headless service would offer the pod for gossip and scraping. */}}
{{- $labels := set (include "varve.selector" . | fromYaml) "app.kubernetes.io/name" "varve-backup" }}
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "varve.metadata" (list . "backup") | nindent 2 }}
spec:
  schedule: {{ quote $v.backup.schedule }}
  timeZone: {{ quote $v.backup.timeZone }}
  concurrencyPolicy: Forbid
  jobTemplate:
    metadata:
      labels:
        {{- include "varve.podLabels" (list . $pod $labels) | nindent 8 }}
    spec:
      backoffLimit: 2
      template:
        metadata:
          labels:
            {{- include "varve.podLabels" (list . $pod $labels) | nindent 12 }}
          {{- with $pod.annotations }}
          annotations: {{ toJson . }}
          {{- end }}
        spec:
          restartPolicy: Never
          {{- include "varve.podAccount" . | nindent 10 }}
          {{- include "varve.podSettings" (list . $pod) | nindent 10 }}
          {{- with $pod.affinity }}
          affinity: {{ toJson . }}
          {{- end }}
          {{- with $pod.extraInitContainers }}
          initContainers: {{ toJson . }}
          {{- end }}
          {{- /* With pod.extraContainers, the job would never finish. */}}
          containers:
            - name: backup
              {{- include "varve.containerSettings" (list . $pod) | nindent 14 }}
              args:
                - bucket
                - backup
                - /etc/varve/destination/bucket.yaml
                - --objstore.config-file=/etc/varve/bucket/bucket.yaml
                - --storage.path=/var/lib/varve
                - --alert-after={{ $v.backup.alertAfter }}
                {{- with $v.backup.keep }}
                - --keep={{ . }}
                {{- end }}
                {{- /* pod.extraArgs are flags of the server, which this command would reject. */}}
                {{- with $v.backup.extraArgs }}{{ toYaml . | nindent 16 }}{{ end }}
              env:
                - {name: TMPDIR, value: /var/lib/varve}
                {{- with $pod.extraEnv }}{{ toYaml . | nindent 16 }}{{ end }}
              volumeMounts:
                - {name: data, mountPath: /var/lib/varve}
                - {name: bucket, mountPath: /etc/varve/bucket}
                - {name: destination, mountPath: /etc/varve/destination}
                {{- with $pod.extraVolumeMounts }}{{ toYaml . | nindent 16 }}{{ end }}
          volumes:
            - {name: data, emptyDir: {sizeLimit: {{ $pod.scratchSize }}}}
            - name: bucket
              secret: {secretName: {{ $v.objstore.existingSecret | default (print $name "-bucket") | quote }}}
            - name: destination
              secret: {secretName: {{ $v.backup.existingSecret | default (print $name "-backup") | quote }}}
            {{- with $pod.extraVolumes }}{{ toYaml . | nindent 12 }}{{ end }}
{{- with $v.backup.destination }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "varve.metadata" (list $ "backup") | nindent 2 }}
data:
  bucket.yaml: {{ toYaml . | b64enc }}
{{- end }}
{{- end }}
