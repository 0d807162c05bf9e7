{{/* The pod template of a role. It takes a list of the root context and the role. */}}
{{- define "varve.pod" -}}
{{- $ := first . -}}
{{- $role := last . -}}
{{- $v := $.Values -}}
{{- $name := include "varve.name" $ -}}
{{- $cluster := ne $v.mode "single" -}}
{{- $zones := ternary $v.cluster.zones list (eq $role "ingester") -}}
{{- $pod := deepCopy $v.pod -}}
{{- range $key, $value := get $v $role }}{{ $_ := set $pod $key $value }}{{ end -}}
{{- $selector := set (include "varve.selector" $ | fromYaml) "app.kubernetes.io/component" $role -}}
{{- $configured := include "varve.flags" $v.config | splitList " " -}}
{{- $scheme := ternary "HTTP" "HTTPS" (empty $v.tls.existingSecret) -}}
{{- $browserURL := include "varve.browserURL" $ -}}
{{- $looksUpZone := include "varve.looksUpZones" $ -}}
{{- $target := ternary $role "all" (eq $v.mode "cluster") -}}
{{- /* Queriers need the rules for backfills, and the Alertmanagers for silences. Both roles compute costs. */ -}}
{{- $hasRules := has $target (list "all" "ruler" "querier") -}}

{{- /*
Distributors and ingesters need only the files that change the GPU model, to give its inputs priority. Mounting the
others would restart the ingesters whenever one is added.
*/ -}}
{{- $ruleItems := list -}}
{{- range $tenant, $files := $v.rules -}}
{{- range $file, $content := $files -}}
{{- $fields := ternary $content (toYaml $content) (kindIs "string" $content) | fromYaml -}}
{{- $changesModel := or (hasKey $fields "source") (contains "\"name\":\"varve.gpu" (toJson $fields)) -}}
{{- if or $hasRules (and $changesModel (ne $target "compactor")) -}}
{{- $key := print (sha256sum $tenant | trunc 8) "-" $file -}}
{{- $ruleItems = append $ruleItems (dict "key" $key "path" (print $tenant "/" $file)) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{- /* The Secrets to mount, by their directory in /etc/varve. */ -}}
{{- $secrets := dict
  "credentials" ($v.auth.existingSecret | default (ternary "" (print $name "-credentials") (empty $v.auth.credentials)))
  "bucket" ($v.objstore.existingSecret | default (ternary "" (print $name "-bucket") (empty $v.objstore.config)))
  "cluster" (ternary ($v.cluster.existingSecret | default (print $name "-cluster")) "" $cluster)
  "alertmanager" (ternary $v.alertmanager.existingSecret "" $hasRules)
  "tls" $v.tls.existingSecret -}}

metadata:
  labels:
    {{- include "varve.podLabels" (list $ $pod $selector) | nindent 4 }}
  annotations:
    {{- /* Varve reloads its other files, so they must not restart the pods. */}}
    checksum/config: {{ list $v.config $v.objstore.config | toJson | sha256sum | quote }}
    {{- with $pod.annotations }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  {{- include "varve.podAccount" $ | nindent 2 }}
  {{- include "varve.podSettings" (list $ $pod) | nindent 2 }}
  terminationGracePeriodSeconds: 300 {{- /* For in-flight requests, and then the head snapshot. */}}
  {{- if or $zones $pod.affinity }}
  affinity:
    {{- with $pod.affinity }}{{ toYaml . | nindent 4 }}{{ end }}
    {{- with $zones }}
    nodeAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        nodeSelectorTerms:
          - matchExpressions:
              - {key: topology.kubernetes.io/zone, operator: In, values: {{ toJson . }}}
    {{- end }}
  {{- end }}
  {{- /* Other roles use the scheduler's default spreading. Unlike ours, it also works on nodes that have no zone. */}}
  {{- if eq $role "ingester" }}
  topologySpreadConstraints:
    {{- range $key := list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
    - topologyKey: {{ $key }}
      maxSkew: 1
      nodeTaintsPolicy: Honor {{- /* Otherwise, tainted GPU nodes count as empty domains that must be filled. */}}
      labelSelector: {matchLabels: {{ toJson $selector }}}
      {{- /*
      Replicas never share a host or a listed zone, so writes would lack a quorum in fewer domains. Only one constraint
      is strict, because both cannot be met if the zones have different numbers of nodes.
      */}}
      {{- if eq (empty $zones) (hasSuffix "hostname" $key) }}
      minDomains: {{ len $zones | default $v.cluster.replicationFactor }}
      whenUnsatisfiable: DoNotSchedule
      {{- else }}
      whenUnsatisfiable: ScheduleAnyway
      {{- end }}
    {{- end }}
  {{- end }}
  {{- if or $looksUpZone $pod.extraInitContainers }}
  initContainers:
    {{- if $looksUpZone }}
    - name: zone
      {{- include "varve.containerSettings" (list $ (pick $pod "resources")) | nindent 6 }}
      args:
        - kubernetes-zone
        - --node=$(NODE_NAME)
        - --file=/etc/varve/zone/zone
        - --token-file=/etc/varve/kubernetes/token
        - --ca-file=/etc/varve/kubernetes/ca.crt
      env:
        - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
      volumeMounts:
        - {name: zone, mountPath: /etc/varve/zone}
        - {name: kubernetes, mountPath: /etc/varve/kubernetes}
    {{- end }}
    {{- with $pod.extraInitContainers }}{{ toYaml . | nindent 4 }}{{ end }}
  {{- end }}
  containers:
    - name: varve
      {{- include "varve.containerSettings" (list $ $pod) | nindent 6 }}
      args:
        - --config.file=/etc/varve/config/varve.yaml
        - --limits.file=/etc/varve/config/limits.yaml
        - --storage.path=/var/lib/varve
        - --web.listen-address=:9433
        {{- if and $browserURL $hasRules (not (has "web.external-url" $configured)) }}
        - --web.external-url={{ $browserURL }}
        {{- end }}
        {{- if $secrets.tls }}
        - --web.tls.cert-file=/etc/varve/tls/tls.crt
        - --web.tls.key-file=/etc/varve/tls/tls.key
        {{- end }}
        {{- if $secrets.credentials }}
        - --auth.credentials-file=/etc/varve/credentials/credentials.yaml
        {{- end }}
        {{- with $v.auth.anonymousScopes }}
        - --auth.anonymous-scopes={{ join "," . }}
        {{- end }}
        {{- if $secrets.bucket }}
        - --objstore.config-file=/etc/varve/bucket/bucket.yaml
        {{- end }}
        {{- if $ruleItems }}
        - --rules.dir=/etc/varve/rules
        {{- end }}
        {{- if $hasRules }}
        {{- range $v.alertmanager.urls }}
        - {{ print "--alertmanager.url=" . | quote }}
        {{- end }}
        {{- end }}
        {{- if and $v.prices $hasRules }}
        - --capacity.prices-file=/etc/varve/config/prices.yaml
        {{- end }}
        {{- if and $v.organization $hasRules }}
        - --capacity.organization-file=/etc/varve/config/organization.yaml
        {{- end }}
        {{- if $secrets.alertmanager }}
        - --alertmanager.http-config-file=/etc/varve/alertmanager/http-config.yaml
        {{- end }}
        {{- if $cluster }}
        - --target={{ $target }}
        - --cluster.join={{ $name }}-headless:9435
        - --cluster.secret-file=/etc/varve/cluster/cluster-secret
        - --cluster.advertise-address=$(POD_IP)
        - --replication-factor={{ $v.cluster.replicationFactor }}
        - --node.name=$(POD_NAME)
        - --node.host=$(NODE_NAME)
        {{- if $looksUpZone }}
        - --node.zone-file=/etc/varve/zone/zone
        {{- else }}
        - --node.zone=$(NODE_ZONE)
        {{- end }}
        {{- end }}
        {{- with $pod.extraArgs }}{{ toYaml . | nindent 8 }}{{ end }}
      env:
        {{- /* The root file system is read-only, and commands such as "varve bucket usage" need temporary files. */}}
        - {name: TMPDIR, value: /var/lib/varve}
        {{- if $cluster }}
        - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
        - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
        {{- /* Kubernetes 1.35 and later copy this label from the node. On older versions, it is empty. */}}
        - {name: NODE_ZONE, valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}}
        {{- end }}
        {{- with $pod.extraEnv }}{{ toYaml . | nindent 8 }}{{ end }}
      ports:
        - {name: http, containerPort: 9433, protocol: TCP}
        {{- if $cluster }}
        - {name: grpc, containerPort: 9434, protocol: TCP}
        - {name: gossip, containerPort: 9435, protocol: TCP}
        - {name: gossip-udp, containerPort: 9435, protocol: UDP}
        {{- end }}
      {{- if eq $v.mode "ha" }}
      {{- /*
      An update must not move on while this pod recovers from data loss or rejects writes. The readiness probe cannot
      check that, or full disks would also stop all queries. A restart would not help, so this probe never gives up.
      */}}
      startupProbe:
        httpGet: {path: "/-/ready?next=true", port: http, scheme: {{ $scheme }}}
        periodSeconds: 2
        failureThreshold: 2147483647
      {{- end }}
      readinessProbe:
        httpGet: {path: /-/ready, port: http, scheme: {{ $scheme }}}
        periodSeconds: 2
      livenessProbe:
        httpGet: {path: /-/healthy, port: http, scheme: {{ $scheme }}}
        timeoutSeconds: 10
        failureThreshold: 6
      volumeMounts:
        - {name: data, mountPath: /var/lib/varve}
        - {name: config, mountPath: /etc/varve/config}
        {{- if $ruleItems }}
        - {name: rules, mountPath: /etc/varve/rules}
        {{- end }}
        {{- range $dir, $secret := $secrets }}
        {{- if $secret }}
        - {name: {{ $dir }}, mountPath: /etc/varve/{{ $dir }}}
        {{- end }}
        {{- end }}
        {{- if $looksUpZone }}
        - {name: zone, mountPath: /etc/varve/zone}
        {{- end }}
        {{- with $pod.extraVolumeMounts }}{{ toYaml . | nindent 8 }}{{ end }}
    {{- with $pod.extraContainers }}{{ toYaml . | nindent 4 }}{{ end }}
  volumes:
    {{- with $pod.scratchSize }}
    - {name: data, emptyDir: {sizeLimit: {{ . }}}}
    {{- end }}
    - {name: config, configMap: {name: {{ $name }}}}
    {{- if $ruleItems }}
    - name: rules
      configMap:
        name: {{ $name }}-rules
        items:
          {{- toYaml $ruleItems | nindent 10 }}
    {{- end }}
    {{- range $dir, $secret := $secrets }}
    {{- if $secret }}
    - {name: {{ $dir }}, secret: {secretName: {{ quote $secret }}}}
    {{- end }}
    {{- end }}
    {{- if $looksUpZone }}
    - {name: zone, emptyDir: {}}
    - name: kubernetes
      projected:
        sources:
          - serviceAccountToken: {path: token}
          - configMap: {name: kube-root-ca.crt}
    {{- end }}
    {{- with $pod.extraVolumes }}{{ toYaml . | nindent 4 }}{{ end }}
{{- end -}}

{{/* It takes a list of the root context, the pod's values and the labels that select the pod. */}}
{{- define "varve.podLabels" -}}
{{- $ := first . -}}
{{- $pod := index . 1 -}}
{{- $selector := last . -}}
{{- mergeOverwrite dict ($.Values.commonLabels | default dict) ($pod.labels | default dict) $selector | toYaml -}}
{{- end -}}

{{/* The identity of the pods of servers and backups. */}}
{{- define "varve.podAccount" -}}
serviceAccountName: {{ include "varve.serviceAccountName" . | quote }}
automountServiceAccountToken: {{ .Values.serviceAccount.automount }}
{{- end -}}

{{/* What all pods share. It takes a list of the root context and the pod's values. */}}
{{- define "varve.podSettings" -}}
{{- $ := first . -}}
{{- $pod := last . -}}
enableServiceLinks: false
securityContext: {{ toJson $.Values.podSecurityContext }}
{{- with $.Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- range $key := list "nodeSelector" "tolerations" "priorityClassName" }}
{{- with get $pod $key }}
{{ $key }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- end -}}

{{/* Like varve.podSettings, for the containers that run Varve's image. */}}
{{- define "varve.containerSettings" -}}
{{- $ := first . -}}
{{- $pod := last . -}}
{{- $image := set (deepCopy $.Values.image) "tag" ($.Values.image.tag | default $.Chart.AppVersion) -}}
image: {{ include "varve.image" $image | quote }}
imagePullPolicy: {{ $.Values.image.pullPolicy }}
{{- with $pod.extraEnvFrom }}
envFrom: {{ toJson . }}
{{- end }}
resources: {{ toJson $pod.resources }}
securityContext: {{ toJson $.Values.securityContext }}
{{- end -}}
