{{- /* Reports all problems that values.schema.json cannot express or explain. It renders nothing. */ -}}
{{- $v := .Values -}}
{{- $cluster := ne $v.mode "single" -}}
{{- $name := include "varve.name" . -}}
{{- $errors := list -}}

{{- if not $v.image.repository -}}
  {{- $errors = append $errors "image.repository is required. Build and push the image from deploy/Dockerfile." -}}
{{- end -}}
{{- if contains "@" (toString $v.image.repository) -}}
  {{- $errors = append $errors "image.repository must not contain a digest. Set image.digest." -}}
{{- end -}}
{{- $chartLabels := list "app.kubernetes.io/name" "app.kubernetes.io/instance" "app.kubernetes.io/component"
  "app.kubernetes.io/managed-by" "helm.sh/chart" -}}
{{- range $label, $_ := $v.commonLabels -}}
  {{- if has $label $chartLabels -}}
    {{- $errors = append $errors (printf "commonLabels cannot change %s, which is set by the chart." $label) -}}
  {{- end -}}
{{- end -}}
{{- if and $v.serviceAccount.annotations (not $v.serviceAccount.create) -}}
  {{- $errors = append $errors "serviceAccount.annotations have no effect while serviceAccount.create is false." -}}
{{- end -}}
{{- if not (or $v.auth.credentials $v.auth.existingSecret $v.auth.anonymousScopes) -}}
  {{- $errors = append $errors (print "auth.credentials or auth.existingSecret is required. Run\n"
    "    varve token create --file=credentials.yaml --name=prometheus --tenant=fleet --scope=write\n"
    "  and pass --set-file auth.credentials=credentials.yaml.") -}}
{{- end -}}
{{- if and $v.auth.credentials $v.auth.existingSecret -}}
  {{- $errors = append $errors "Set only one of auth.credentials and auth.existingSecret." -}}
{{- end -}}
{{- if and $v.objstore.config $v.objstore.existingSecret -}}
  {{- $errors = append $errors "Set only one of objstore.config and objstore.existingSecret." -}}
{{- end -}}

{{- if $cluster -}}
  {{- $factor := int $v.cluster.replicationFactor -}}
  {{- $replicas := int $v.ingester.replicas -}}
  {{- if not (or $v.objstore.config $v.objstore.existingSecret) -}}
    {{- $errors = append $errors "A cluster needs a bucket. Set objstore.config or objstore.existingSecret." -}}
  {{- else if eq (upper (toString $v.objstore.config.type)) "FILESYSTEM" -}}
    {{- $errors = append $errors "The pods of a cluster cannot share a FILESYSTEM bucket. Use S3, GCS or AZURE." -}}
  {{- end -}}
  {{- if lt $replicas $factor -}}
    {{- $errors = append $errors (printf "ingester.replicas must be at least cluster.replicationFactor (%d)."
      $factor) -}}
  {{- end -}}
  {{- with $v.cluster.zones -}}
    {{- if lt (len .) $factor -}}
      {{- $errors = append $errors (printf "cluster.zones needs a zone for each of the %d replicas." $factor) -}}
    {{- else if mod $replicas (len .) -}}
      {{- $errors = append $errors (printf "ingester.replicas must be a multiple of the %d zones." (len .)) -}}
    {{- end -}}
    {{- if dig "nodeAffinity" nil (dig "affinity" $v.pod.affinity $v.ingester | default dict) -}}
      {{- $errors = append $errors "cluster.zones sets the ingesters' nodeAffinity. Use nodeSelector instead." -}}
    {{- end -}}
  {{- end -}}
  {{- if and (eq $v.mode "ha") (lt $factor 3) -}}
    {{- $errors = append $errors "mode: ha needs a cluster.replicationFactor of at least 3." -}}
  {{- end -}}
  {{- if and (eq $v.mode "cluster") (not $v.ruler.replicas) (or $v.rules $v.alertmanager.urls) -}}
    {{- $errors = append $errors "rules and alertmanager.urls have no effect while ruler.replicas is 0." -}}
  {{- end -}}
{{- else if $v.cluster.zones -}}
  {{- $errors = append $errors "cluster.zones needs mode: cluster or mode: ha." -}}
{{- end -}}

{{- $other := print $name (ternary "" "-ingester" $cluster) -}}
{{- if and .Release.IsUpgrade (lookup "apps/v1" "StatefulSet" .Release.Namespace $other) -}}
  {{- $errors = append $errors (printf
    "mode cannot change in an upgrade to or from single: that would abandon the samples on the volumes of %s."
    $other) -}}
{{- end -}}
{{- $distributor := print $name "-distributor" -}}
{{- if and .Release.IsUpgrade (eq $v.mode "ha") (lookup "apps/v1" "Deployment" .Release.Namespace $distributor) -}}
  {{- $errors = append $errors (print "mode cannot change from cluster to ha: until they have restarted, the ingesters "
    "would reject writes, and senders would drop them.") -}}
{{- end -}}

{{- if $v.backup.enabled -}}
  {{- if not (or $v.objstore.config $v.objstore.existingSecret) -}}
    {{- $errors = append $errors (print "backup needs objstore.config or objstore.existingSecret, because its pod "
      "cannot read the server's volume. Without a bucket, take snapshots of that volume.") -}}
  {{- end -}}
  {{- if eq (empty $v.backup.destination) (empty $v.backup.existingSecret) -}}
    {{- $errors = append $errors "Set exactly one of backup.destination and backup.existingSecret." -}}
  {{- end -}}
{{- end -}}

{{- if $v.report.enabled -}}
  {{- if not $v.report.existingClaim -}}
    {{- $errors = append $errors "report.existingClaim is required. It names the volume that keeps the files." -}}
  {{- end -}}
  {{- if not (or $v.report.tokenSecret (has "read" $v.auth.anonymousScopes)) -}}
    {{- $errors = append $errors "report.tokenSecret is required, unless auth.anonymousScopes has read." -}}
  {{- end -}}
{{- end -}}

{{- if and $v.ingress.enabled (not $v.ingress.host) -}}
  {{- $errors = append $errors "ingress.host is required." -}}
{{- end -}}
{{- if $v.oauth2Proxy.enabled -}}
  {{- $proxy := $v.oauth2Proxy -}}
  {{- if not (and $proxy.config $proxy.existingSecret) -}}
    {{- $errors = append $errors "oauth2Proxy.config and oauth2Proxy.existingSecret are required." -}}
  {{- end -}}
  {{- if not (or $v.auth.existingSecret (contains "oidc" (toJson $v.auth.credentials))) -}}
    {{- $errors = append $errors "oauth2Proxy needs an oidc entry in auth.credentials, which says who is admitted." -}}
  {{- end -}}
  {{- if $proxy.ingress.enabled -}}
    {{- if not $proxy.ingress.host -}}
      {{- $errors = append $errors "oauth2Proxy.ingress.host is required." -}}
    {{- else if and $v.ingress.enabled (eq $proxy.ingress.host $v.ingress.host) -}}
      {{- $errors = append $errors "oauth2Proxy.ingress.host must differ from ingress.host, which is for tokens." -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- if $v.serviceMonitor.enabled -}}
  {{- if not (or $v.serviceMonitor.tokenSecret (has "metrics" $v.auth.anonymousScopes)) -}}
    {{- $errors = append $errors "serviceMonitor.tokenSecret is required, unless auth.anonymousScopes has metrics." -}}
  {{- end -}}
  {{- if and $v.tls.existingSecret (not $v.serviceMonitor.tlsConfig) -}}
    {{- $errors = append $errors "serviceMonitor.tlsConfig is required with tls.existingSecret." -}}
  {{- end -}}
{{- end -}}

{{- /* The chart's arguments would silently override these keys. */ -}}
{{- $owners := dict
  "target" "mode" "cluster.join" "mode" "gossip.listen-address" "mode" "grpc.listen-address" "mode"
  "node.name" "mode" "node.host" "mode" "node.zone" "cluster.zones" "node.zone-file" "cluster.zones"
  "cluster.secret-file" "cluster.existingSecret" "replication-factor" "cluster.replicationFactor"
  "web.listen-address" "service" "web.tls.cert-file" "tls" "web.tls.key-file" "tls"
  "auth.credentials-file" "auth.credentials" "auth.anonymous-scopes" "auth.anonymousScopes"
  "storage.path" "persistence" "objstore.config-file" "objstore" "limits.file" "limits" "rules.dir" "rules"
  "alertmanager.url" "alertmanager.urls" "alertmanager.http-config-file" "alertmanager.existingSecret" -}}
{{- if $v.prices -}}
  {{- $owners = merge $owners (dict "capacity.prices-file" "prices" "capacity.price" "prices") -}}
{{- end -}}
{{- if $v.organization -}}
  {{- $owners = merge $owners (dict "capacity.organization-file" "organization") -}}
{{- end -}}
{{- range $flag := include "varve.flags" $v.config | splitList " " -}}
  {{- with get $owners $flag -}}
    {{- $errors = append $errors (printf "config.%s is set by the chart. See %s in values.yaml." $flag .) -}}
  {{- end -}}
{{- end -}}

{{- with $errors }}{{ fail (print "invalid values:\n- " (join "\n- " .)) }}{{ end -}}
