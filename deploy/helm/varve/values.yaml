# single   One pod with all roles, configured under single.
# ha       Three pods with all roles, configured under ingester. It survives the loss of one, and needs a bucket.
# cluster  A workload for each role. It needs a bucket.
mode: single

# The prefix of all object names. Defaults to the release name, followed by -varve unless it contains that word.
fullnameOverride: ""

# Labels for the chart's objects and pods. Selectors and volume claims do not get them, so an upgrade can change them.
commonLabels: {}

# Further Kubernetes objects, as text or as objects. They are templates, so they can use {{ .Release.Namespace }} or
# {{ include "varve.labels" . }}. For a literal {{, write {{ "{{" }}.
extraObjects: []

image:
  # Required. A released chart names its release's image. Otherwise, build deploy/Dockerfile and push it to a registry.
  repository: ""
  tag: "" # Defaults to the chart's appVersion.
  digest: "" # sha256:..., which takes the place of the tag.
  pullPolicy: IfNotPresent
  pullSecrets: [] # Names of Secrets.

# Who is admitted. At least one of these is required. See docs/guides/security.md.
auth:
  # The credentials file that `varve token create` writes, as text or as a list. It has hashes, not tokens. Changes take
  # effect without a restart.
  credentials: null
  # Instead, a Secret with that file under the key credentials.yaml.
  existingSecret: ""
  # What anyone who can reach the port may do: any of read, write, rules, silence, admin and metrics.
  anonymousScopes: []

tls:
  # A Secret of type kubernetes.io/tls. It switches the HTTP port to HTTPS, and is mounted at /etc/varve/tls.
  existingSecret: ""

# The bucket. Without one, a single node keeps its blocks on its volume. See docs/guides/object-storage.md.
objstore:
  # For example, {type: S3, config: {bucket: varve, endpoint: s3.eu-west-1.amazonaws.com}}.
  config: {}
  # Instead, a Secret with that configuration under the key bucket.yaml.
  existingSecret: ""

# Further flags for all roles, such as {query: {timeout: 5m}, retention: ['{} raw 30d, downsampled 2y']}.
# Changes restart the pods. See docs/reference/configuration.md.
config: {}

# Limits, retention and relabeling per tenant. Changes take effect without a restart. See docs/guides/limits.md.
limits: {}

# Prometheus rule files or PrometheusRule objects by tenant and file name, as text or as objects. Edits take effect
# without a restart. The GPU model and its alerts are built in.
#   fleet:
#     team.yml:
#       groups: [...]
rules: {}

# The prices of a GPU-hour, as text or as a list, such as [{from: "2026-01-01", price: 2.5}]. Edits take effect without
# a restart. See docs/guides/capacity.md.
prices: null

# The teams' departments, cost centers, budgets and quotas, as text or as an object. Prefer text, because Helm would
# read the budget 20.000 as 20. Edits take effect without a restart. See docs/guides/budgets.md.
organization: null

# Rulers send alerts, and queriers serve silences, so Alertmanager must accept connections from both.
# The UI links to it, so set config.alertmanager.external-url to an address that browsers can reach.
alertmanager:
  # Every member of the Alertmanager cluster, such as dns+http://alertmanager-operated.monitoring.svc:9093.
  urls: []
  # A Secret with authentication and TLS settings under the key http-config.yaml. It is mounted at
  # /etc/varve/alertmanager, so that file can refer to other keys.
  existingSecret: ""

# Settings of the modes ha and cluster. See docs/guides/cluster.md.
cluster:
  # It cannot be changed by an upgrade.
  replicationFactor: 3
  # Values of the node label topology.kubernetes.io/zone. Ingesters then run only in these zones, evenly spread, so the
  # cluster survives the loss of one. Before Kubernetes 1.35, see rbac. Without a list, zones are used where possible.
  zones: []
  # A Secret with the output of `openssl rand -base64 32` under the key cluster-secret. By default, the chart generates
  # one and keeps it across upgrades. Set this if you render the chart without access to the cluster, as Argo CD and
  # `helm template` do.
  existingSecret: ""

# Settings of all pods. Each role below can set the same keys, which replace these.
pod:
  annotations: {}
  labels: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""
  extraArgs: []
  extraEnv: []
  extraEnvFrom: []
  extraVolumes: []
  extraVolumeMounts: []
  extraInitContainers: []
  extraContainers: [] # Open their ports in networkPolicy.extraIngress.

# Varve sizes its caches and query limits from the memory limit. These defaults are for 3.3 million active series in
# a single process, and eight million in a cluster. That is 140 and 330 GPU nodes, if an HA pair sends all that
# kube-prometheus scrapes: about 24,000 series per node. See docs/guides/sizing.md.
single:
  resources:
    requests: {cpu: "1", memory: 4Gi}
    limits: {memory: 4Gi}
  persistence: {size: 100Gi, storageClass: ""}

ingester:
  # Before lowering this, make the last pod leave the cluster. See docs/guides/cluster.md.
  replicas: 3
  resources:
    requests: {cpu: "2", memory: 8Gi}
    limits: {memory: 8Gi}
  persistence: {size: 100Gi, storageClass: ""}

distributor:
  replicas: 2
  resources:
    requests: {cpu: "1", memory: 3Gi}
    limits: {memory: 3Gi}
  scratchSize: 1Gi

querier:
  replicas: 2
  resources:
    requests: {cpu: "2", memory: 8Gi}
    limits: {memory: 8Gi}
  scratchSize: 50Gi # For the cache of the bucket, and for backfills.

ruler:
  replicas: 2 # With 0, there are no rules, no alerts and no GPU model.
  resources:
    requests: {cpu: "1", memory: 4Gi}
    limits: {memory: 4Gi}
  scratchSize: 50Gi

compactor:
  replicas: 1 # With 0, the ingesters compact.
  resources:
    requests: {cpu: "1", memory: 4Gi}
    limits: {memory: 4Gi}
  scratchSize: 50Gi # For building blocks.

# A CronJob that runs `varve bucket backup`. It needs a bucket in objstore. Like a role, it inherits the settings in pod
# and can replace them, but it does not inherit extraArgs or extraContainers. See docs/guides/recovery.md.
backup:
  enabled: false
  schedule: "30 3 * * *"
  # VarveBackupOverdue fires after this long without a backup. Keep it longer than the schedule's interval.
  alertAfter: 48h
  timeZone: Etc/UTC
  # The bucket to copy to, in the format of objstore.config.
  destination: {}
  # Instead, a Secret with that configuration under the key bucket.yaml.
  existingSecret: ""
  keep: 0 # How many backups to keep. With 0, none is ever deleted.
  resources:
    requests: {cpu: 500m, memory: 2Gi}
    limits: {memory: 2Gi}
  scratchSize: 10Gi # For the files that are being copied.

# A CronJob that runs `varve capacity`, and leaves a file on a volume. It inherits only the labels and scheduling in
# pod, and can also set annotations, extraVolumes and extraVolumeMounts. With tls.existingSecret, that Secret needs the
# key ca.crt, and a certificate for NAME-read.NAMESPACE.svc. See docs/guides/budgets.md.
report:
  enabled: false
  schedule: "0 13 * * 1" # By then, the week has ended in every time zone.
  timeZone: Etc/UTC
  existingClaim: "" # Required. The PersistentVolumeClaim for the files.
  tokenSecret: "" # A Secret with a token under the key token. It needs the read scope.
  tenant: "" # Defaults to the token's only tenant.
  range: last-week
  file: capacity-{date}.html # The extension chooses the format. The date is that of the run, in UTC.
  extraArgs: [] # Further flags of varve capacity, such as --cluster=east.
  resources:
    requests: {cpu: 50m, memory: 256Mi}
    limits: {memory: 1Gi}

# On OpenShift, which assigns the IDs, set fsGroup to null.
podSecurityContext:
  runAsNonRoot: true
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}

securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

# The account of the servers and backups. Through workload identity, it can grant access to the bucket.
serviceAccount:
  create: true
  name: "" # Defaults to the prefix of all object names, or to "default" if create is false.
  annotations: {}
  automount: false # Varve needs no token for the Kubernetes API, but extra containers may.

# With cluster.zones before Kubernetes 1.35, an init container reads the zone of its node from the API. Only then does
# the chart create a ClusterRole, which lets the account get nodes. With false, grant that yourself.
rbac:
  create: true

# The services NAME-write and NAME-read, on port 9433. They have the same names in both modes.
service:
  type: ClusterIP
  annotations: {}
  # With ClientIP, NAME-write sends all writes of a sender to one distributor, which then caches only the series of its
  # own senders. This needs several senders for each distributor. See docs/guides/cluster.md.
  writeSessionAffinity: None

# Only members can reach the gRPC and gossip ports, provided that the network plugin enforces policies.
networkPolicy:
  enabled: true
  # The NetworkPolicy peers that can reach the HTTP port. By default, anyone can.
  httpFrom: []
  # Further rules, such as [{ports: [{port: 8080}]}].
  extraIngress: []

# Evict at most one pod of each replicated workload at a time.
podDisruptionBudget:
  enabled: true

# One host name for writes, queries and the UI. With tls.existingSecret, the controller must use HTTPS to reach Varve.
# The services say so in appProtocol, but many controllers need an annotation:
#   ingress-nginx  ingress.annotations: {nginx.ingress.kubernetes.io/backend-protocol: HTTPS}
#   AWS ALB        ingress.annotations: {alb.ingress.kubernetes.io/backend-protocol: HTTPS}
#   Traefik        service.annotations: {traefik.ingress.kubernetes.io/service.serversscheme: https}
ingress:
  enabled: false
  host: ""
  className: ""
  annotations: {}
  tlsSecret: ""

# Single sign-on for the UI, at the service NAME-oauth2-proxy on port 4180. See README.md. It inherits only the labels
# and scheduling in pod, and can set any of its keys except for containers. With tls.existingSecret, that Secret needs
# the key ca.crt, and a certificate for NAME-read.NAMESPACE.svc.
oauth2Proxy:
  enabled: false
  config: "" # The text of your copy of deploy/examples/oauth2-proxy/oauth2-proxy.cfg.
  existingSecret: "" # A Secret with the keys client-secret and cookie-secret.
  image: {repository: quay.io/oauth2-proxy/oauth2-proxy, tag: v7.15.1, digest: ""}
  replicas: 2
  resources:
    requests: {cpu: 50m, memory: 128Mi}
    limits: {memory: 128Mi}
  # The host name for browsers, to which alerts and dashboards then link. It must be served over HTTPS. For the large
  # cookies, ingress-nginx needs the annotation nginx.ingress.kubernetes.io/proxy-buffer-size: 16k.
  ingress:
    enabled: false
    host: ""
    className: ""
    annotations: {}
    tlsSecret: ""

# The next two need the Prometheus Operator.
serviceMonitor:
  enabled: false
  labels: {}
  interval: 30s
  # A Secret with a token under the key token. It needs the metrics scope on all tenants.
  tokenSecret: ""
  # How Prometheus verifies the certificate in tls.existingSecret.
  tlsConfig: {}

# Alerts on Varve itself. Prometheus evaluates them, so they still fire when Varve is down.
prometheusRule:
  enabled: false
  labels: {}

# A ConfigMap per dashboard, for Grafana's sidecar.
dashboards:
  enabled: false
  namespace: "" # Defaults to that of the release.
  labels: {grafana_dashboard: "1"}
  annotations: {}
  # The address at which browsers reach Varve, for links. Defaults to the ingress, or else to http://127.0.0.1:9433.
  varveURL: ""
