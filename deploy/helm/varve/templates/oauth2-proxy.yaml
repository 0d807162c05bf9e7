{{- /*
The proxy has pods of its own, because it cannot start while the identity provider is down. As a sidecar, it would then
take Varve out of its services. It does not get Varve's service account, which may have access to the bucket.
*/}}
{{- if .Values.oauth2Proxy.enabled }}
{{- $v := .Values }}
{{- $proxy := $v.oauth2Proxy }}
{{- $name := print (include "varve.name" .) "-oauth2-proxy" }}
{{- $metadata := include "varve.metadata" (list . "oauth2-proxy") }}
{{- $selector := include "varve.proxySelector" . | fromYaml }}
{{- $scheme := ternary "http" "https" (empty $v.tls.existingSecret) }}
{{- $pod := pick $v.pod "labels" "nodeSelector" "tolerations" "affinity" "priorityClassName" }}
{{- range $key, $value := $proxy }}{{ $_ := set $pod $key $value }}{{ end }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- $metadata | nindent 2 }}
data:
  oauth2-proxy.cfg: {{ include "varve.file" $proxy.config }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- $metadata | nindent 2 }}
spec:
  replicas: {{ $proxy.replicas }}
  selector: {matchLabels: {{ toJson $selector }}}
  template:
    metadata:
      labels:
        {{- include "varve.podLabels" (list . $pod $selector) | nindent 8 }}
      annotations:
        checksum/config: {{ sha256sum $proxy.config | quote }}
        {{- with $pod.annotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      automountServiceAccountToken: false
      {{- include "varve.podSettings" (list . $pod) | nindent 6 }}
      {{- with $pod.affinity }}
      affinity: {{ toJson . }}
      {{- end }}
      containers:
        - name: oauth2-proxy
          image: {{ include "varve.image" $proxy.image | quote }}
          imagePullPolicy: {{ $v.image.pullPolicy }}
          resources: {{ toJson $proxy.resources }}
          securityContext: {{ toJson $v.securityContext }}
          args:
            - --config=/etc/oauth2-proxy/oauth2-proxy.cfg
            - --http-address=:4180
            - --upstream={{ $scheme }}://{{ include "varve.name" . }}-read.{{ .Release.Namespace }}.svc:9433/
            - --silence-ping-logging
            {{- if $proxy.ingress.enabled }}
            - --redirect-url={{ include "varve.browserURL" . }}/oauth2/callback
            {{- end }}
            {{- with $pod.extraArgs }}{{ toYaml . | nindent 12 }}{{ end }}
          env:
            - name: OAUTH2_PROXY_CLIENT_SECRET
              valueFrom: {secretKeyRef: {name: {{ quote $proxy.existingSecret }}, key: client-secret}}
            - name: OAUTH2_PROXY_COOKIE_SECRET
              valueFrom: {secretKeyRef: {name: {{ quote $proxy.existingSecret }}, key: cookie-secret}}
            {{- if $v.tls.existingSecret }}
            - {name: SSL_CERT_DIR, value: "/etc/ssl/certs:/etc/varve/tls"}
            {{- end }}
            {{- with $pod.extraEnv }}{{ toYaml . | nindent 12 }}{{ end }}
          {{- with $pod.extraEnvFrom }}
          envFrom: {{ toJson . }}
          {{- end }}
          ports:
            - {name: http, containerPort: 4180, protocol: TCP}
          readinessProbe:
            httpGet: {path: /ready, port: http}
          livenessProbe:
            httpGet: {path: /ping, port: http}
          volumeMounts:
            - {name: config, mountPath: /etc/oauth2-proxy}
            {{- if $v.tls.existingSecret }}
            - {name: tls, mountPath: /etc/varve/tls}
            {{- end }}
            {{- with $pod.extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
      volumes:
        - {name: config, configMap: {name: {{ $name }}}}
        {{- with $v.tls.existingSecret }}
        - {name: tls, secret: {secretName: {{ quote . }}, items: [{key: ca.crt, path: ca.crt}]}}
        {{- end }}
        {{- with $pod.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
---
apiVersion: v1
kind: Service
metadata:
  {{- $metadata | nindent 2 }}
spec:
  selector: {{ toJson $selector }}
  ports:
    - {name: http, port: 4180, protocol: TCP, appProtocol: http}
{{- if $v.podDisruptionBudget.enabled }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- $metadata | nindent 2 }}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {{ toJson $selector }}}
{{- end }}
{{- if $proxy.ingress.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  {{- $metadata | nindent 2 }}
  {{- with $proxy.ingress.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  {{- with $proxy.ingress.className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  {{- with $proxy.ingress.tlsSecret }}
  tls:
    - {hosts: [{{ quote $proxy.ingress.host }}], secretName: {{ quote . }}}
  {{- end }}
  rules:
    - host: {{ quote $proxy.ingress.host }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend: {service: {name: {{ $name }}, port: {name: http}}}
{{- end }}
{{- end }}
