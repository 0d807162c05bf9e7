# With a replication factor of 3, only one ingester may be unavailable at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: varve-ingester
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/component: ingester}
